"""Middleware for FastAPI, Starlette and any other ASGI application on asyncio."""

from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from typing import Any

from .aio import AsyncClient

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]


class QuorateMiddleware:
    """Answers 429 or 503 in the application's place, and adds the limit headers to every HTTP answer.

    `attributes` gives a request's values, or `None` to let it pass uncounted. Permits are held until the
    application returns. It finds the `Permit` in `request.state.quorate`.
    """

    def __init__(
        self, app: App, *, client: AsyncClient, domain: str, attributes: Callable[[Scope], Mapping[str, str] | None]
    ) -> None:
        self._app, self._client, self._domain, self._attributes = app, client, domain, attributes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        attributes = self._attributes(scope) if scope["type"] == "http" else None
        if attributes is None:
            return await self._app(scope, receive, send)
        async with self._client.hold(self._domain, attributes) as permit:
            decision = permit.decision
            headers = [(name.encode(), value.encode()) for name, value in decision.headers.items()]

            async def send_with_headers(message: Message) -> None:
                if message["type"] == "http.response.start":
                    message = {**message, "headers": [*message.get("headers", ()), *headers]}
                await send(message)

            if decision.allowed:
                scope.setdefault("state", {})["quorate"] = permit
                return await self._app(scope, receive, send_with_headers)
            await send_with_headers({"type": "http.response.start", "status": decision.status})
            await send({"type": "http.response.body"})
