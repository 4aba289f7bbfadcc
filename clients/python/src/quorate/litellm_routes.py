"""Watches LiteLLM's proxy from outside, for routes that use a model without asking any hook."""

import re
from contextvars import ContextVar
from dataclasses import dataclass

from fastapi import HTTPException
from fastapi.responses import JSONResponse
from litellm.proxy import proxy_server

from .asgi_types import STARTS, App, Message, Receive, Scope, Send, status_of
from .litellm_prices import NAME_MAX, Prices
from .usage import field

#: It asks no hook. The route without `/queue` does, and takes the same requests, with their `priority`.
QUEUE = "/queue/chat/completions"
#: LiteLLM's own routes that tell a hook neither their caller nor their usage.
UNHOOKED = {
    "runs of assistants": re.compile(r"(/v1)?/threads/[^/]+/runs"),
    "documents for /rag/ingest": re.compile(r"(/v1)?/rag/ingest"),
    "chats on /usage/ai/chat": re.compile(r"/usage/ai/chat"),
}


@dataclass
class Visit:
    """What a hook has seen of one request."""

    is_hooked: bool = False
    uses_model: bool = False
    status: int = 0


class Routes:
    def __init__(self, prices: Prices) -> None:
        self._prices = prices
        self._visit: ContextVar[Visit] = ContextVar("quorate_visit")

    @property
    def visit(self) -> Visit:
        return self._visit.get(Visit())

    def watch(self) -> None:
        """The proxy loads its hooks while it starts, when it is too late for `add_middleware`."""
        if app := proxy_server.app.middleware_stack:
            proxy_server.app.middleware_stack = lambda scope, receive, send: self._serve(app, scope, receive, send)

    async def _serve(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await app(scope, receive, send)
        if (route := _route_of(scope)) == QUEUE:
            scope["path"] = scope["path"].removesuffix(QUEUE) + QUEUE.removeprefix("/queue")
            scope["raw_path"] = scope["path"].encode()
        known = (name for name, pattern in UNHOOKED.items() if scope["method"] == "POST" and pattern.fullmatch(route))
        if work := next(known, None):
            try:
                self._prices.refuse_if_asked(work)
            except HTTPException as refusal:
                answer: App = JSONResponse({"error": {"message": refusal.detail}}, refusal.status_code)
                return await answer(scope, receive, send)
        visit = Visit(uses_model=bool(work))

        async def note_and_send(message: Message) -> None:
            if message["type"] in STARTS:
                visit.status = status_of(message)
            await send(message)

        token = self._visit.set(visit)
        try:
            await app(scope, receive, note_and_send)
        finally:
            self._visit.reset(token)
            if visit.uses_model and not visit.is_hooked and 200 <= visit.status < 300:
                pattern = field(scope, "route.path") or route
                self._prices.warn_of_route(work or f"calls on {pattern[:NAME_MAX]!r}")


def _route_of(scope: Scope) -> str:
    """The proxy may be served below a path."""
    return str(scope["path"]).removeprefix(str(scope.get("root_path") or proxy_server.app.root_path).rstrip("/"))
