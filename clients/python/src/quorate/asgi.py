"""Middleware for FastAPI, Starlette and any other ASGI application on asyncio."""

import inspect
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from .aio import AsyncClient
from .protocol import Attributes

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]

#: The messages that carry an answer's headers.
STARTS = ("http.response.start", "websocket.accept", "websocket.http.response.start")
TRY_AGAIN_LATER = 1013


class QuorateMiddleware:
    """Answers 429 or 503 in the application's place, and adds the limit headers to every answer.

    `attributes` gives a request's values, or `None` to let it pass uncounted, and may be async. Permits are held
    until the application returns. It finds the `Permit` in `request.state.quorate`. With `websockets`, each such
    connection counts as one request.
    """

    def __init__(
        self,
        app: App,
        *,
        client: AsyncClient,
        domain: str,
        attributes: Callable[[Scope], Attributes | None | Awaitable[Attributes | None]],
        websockets: bool = False,
    ) -> None:
        self._app, self._client, self._domain, self._attributes = app, client, domain, attributes
        self._counted = ("http", "websocket") if websockets else ("http",)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        attributes = self._attributes(scope) if scope["type"] in self._counted else None
        if inspect.isawaitable(attributes):
            attributes = await attributes
        if attributes is None:
            return await self._app(scope, receive, send)
        async with self._client.hold(self._domain, attributes) as permit:
            decision = permit.decision
            headers = [(name.encode(), value.encode()) for name, value in decision.headers.items()]

            async def send_with_headers(message: Message) -> None:
                if message["type"] in STARTS:
                    message = {**message, "headers": [*(message.get("headers") or ()), *headers]}
                await send(message)

            if not decision.allowed:
                return await _deny(scope, receive, send_with_headers, decision.status)
            scope.setdefault("state", {})["quorate"] = permit
            await self._app(scope, receive, send_with_headers)


async def _deny(scope: Scope, receive: Receive, send: Send, status: int) -> None:
    kind = "http.response"
    if scope["type"] == "websocket":
        kind = "websocket.http.response"
        if (await receive())["type"] != "websocket.connect":
            return
        if kind not in (scope.get("extensions") or ()):
            return await send({"type": "websocket.close", "code": TRY_AGAIN_LATER})
    await send({"type": f"{kind}.start", "status": status})
    await send({"type": f"{kind}.body", "body": b""})
