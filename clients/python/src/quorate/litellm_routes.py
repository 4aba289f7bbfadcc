"""Stands in front of LiteLLM's proxy, for the routes that use a model without asking any hook.

It keeps nothing in a `ContextVar`: LiteLLM sets those in a finalizer, which crashes Python 3.11 in another `set`.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from fastapi import HTTPException
from fastapi.responses import JSONResponse
from litellm.proxy import proxy_server

from .asgi_types import STARTS, App, Message, Receive, Scope, Send, status_of
from .litellm_prices import Prices

#: It asks no hook. The route without `/queue` does, and takes the same requests, with their `priority`.
QUEUE = "/queue/chat/completions"


class Unhooked(NamedTuple):
    """One of LiteLLM's own routes that tell a hook neither their caller nor their usage."""

    work: str
    #: For the method and the path.
    pattern: str
    may_be_refused: bool = True


UNHOOKED = (
    Unhooked("runs of assistants", r"POST (/v1)?/threads/[^/]+/runs"),
    Unhooked("documents for /rag/ingest", r"POST (/v1)?/rag/ingest"),
    Unhooked("chats on /usage/ai/chat", r"POST /usage/ai/chat"),
    Unhooked("drafts on /policy/templates", r"POST /policy/templates/(enrich|enrich/stream|suggest)"),
    # The operator's monitoring needs them.
    Unhooked("tests of models on /health", r"GET /health|POST /health/test_connection", may_be_refused=False),
)


def watch(prices_in_use: Callable[[], list[Prices]]) -> None:
    """The proxy makes its hooks while it starts, when it is too late for `add_middleware`. It may make many."""
    app = proxy_server.app
    if app.middleware_stack and not getattr(app.state, "quorate_watches_routes", False):
        app.middleware_stack, app.state.quorate_watches_routes = _Watcher(app.middleware_stack, prices_in_use), True


class _Watcher:
    def __init__(self, app: App, prices_in_use: Callable[[], list[Prices]]) -> None:
        self.app, self._prices_in_use = app, prices_in_use

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        # The proxy may be served below a path.
        route = scope["path"].removeprefix(scope.get("root_path", "").rstrip("/"))
        if route == QUEUE:
            path = scope["path"].removesuffix(QUEUE) + QUEUE.removeprefix("/queue")
            scope = {**scope, "path": path, "raw_path": path.encode()}
        for unhooked in UNHOOKED:
            if re.fullmatch(unhooked.pattern, f"{scope['method']} {route}"):
                return await self._serve(unhooked, scope, receive, send)
        await self.app(scope, receive, send)

    async def _serve(self, unhooked: Unhooked, scope: Scope, receive: Receive, send: Send) -> None:
        in_use = self._prices_in_use()

        async def warn_and_send(message: Message) -> None:
            if message["type"] in STARTS and status_of(message) < 300:
                for prices in in_use:
                    prices.warn_of_route(unhooked.work)
            await send(message)

        answer = self.app
        try:
            for prices in in_use if unhooked.may_be_refused else ():
                prices.refuse_if_asked(unhooked.work)
        except HTTPException as refusal:
            answer = JSONResponse({"error": {"message": refusal.detail}}, refusal.status_code)
        await answer(scope, receive, warn_and_send)
