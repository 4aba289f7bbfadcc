"""Stands in front of LiteLLM's proxy, for the routes that use a model without asking any hook.

It keeps nothing in a `ContextVar`: LiteLLM sets those in a finalizer, which crashes Python 3.11 in another `set`.
"""

import re
from collections.abc import Callable

from fastapi.responses import JSONResponse
from litellm.proxy import proxy_server

from .asgi_types import App, Receive, Scope, Send
from .protocol import LOG

#: It asks no hook. The route without `/queue` does, and takes the same requests, with their `priority`.
QUEUE = "/queue/chat/completions"
#: LiteLLM's own routes that tell a hook neither their caller nor their usage: the work, and its method and path.
UNHOOKED = {
    "runs of assistants": r"POST (/v1)?/threads/[^/]+/runs",
    "documents for /rag/ingest": r"POST (/v1)?/rag/ingest",
    "chats on /usage/ai/chat": r"POST /usage/ai/chat",
    "drafts on /policy/templates": r"POST /policy/templates/(enrich|enrich/stream|suggest)",
}
#: What the caller and the operator are told of such work.
UNBILLABLE = "%s cannot be billed, so they cannot be used"
REFUSED = "The hook cannot bill %s, so it refuses them. To report their costs yourself, set refuse_unpriced=False"


def watch(refuses: Callable[[], bool]) -> None:
    """The proxy makes its hooks while it starts, when it is too late for `add_middleware`. It may make many."""
    app = proxy_server.app
    if app.middleware_stack and not getattr(app.state, "quorate_watches_routes", False):
        app.middleware_stack, app.state.quorate_watches_routes = _Watcher(app.middleware_stack, refuses), True


class _Watcher:
    def __init__(self, app: App, refuses: Callable[[], bool]) -> None:
        self.app, self._refuses = app, refuses
        self._logged: set[str] = set()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        # The proxy may be served below a path.
        route = scope["path"].removeprefix(scope.get("root_path", "").rstrip("/"))
        if route == QUEUE:
            path = scope["path"].removesuffix(QUEUE) + QUEUE.removeprefix("/queue")
            scope = {**scope, "path": path, "raw_path": path.encode()}
        for work, pattern in UNHOOKED.items():
            if re.fullmatch(pattern, f"{scope['method']} {route}") and self._refuses():
                if work not in self._logged:
                    self._logged.add(work)
                    LOG.warning(REFUSED, work)
                await JSONResponse({"error": {"message": UNBILLABLE % work}}, 403)(scope, receive, send)
                return
        await self.app(scope, receive, send)
