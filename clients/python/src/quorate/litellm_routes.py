"""Stands in front of LiteLLM's proxy, for the routes that use a model without asking any hook, or that may do so.

It keeps nothing in a `ContextVar`: LiteLLM sets those in a finalizer, which crashes Python 3.11 in another `set`.
"""

import re
from collections.abc import Callable

from fastapi.responses import JSONResponse
from litellm.proxy import proxy_server
from litellm.proxy._types import LiteLLMRoutes
from litellm.proxy.auth.route_checks import RouteChecks
from litellm.proxy.pass_through_endpoints.pass_through_endpoints import InitPassThroughEndpointHelpers

from .asgi_types import App, Receive, Scope, Send
from .litellm_departures import GoesOn, delaying_departures
from .litellm_prices import NAME_MAX
from .protocol import LOG

#: It asks no hook. The route without `/queue` does, and takes the same requests, with their `priority`.
QUEUE = "/queue/chat/completions"
#: LiteLLM's own routes that tell a hook neither their caller nor their usage: the work, and its method and path.
UNHOOKED = {
    "runs of assistants": r"POST (/v1)?/threads/[^/]+/runs",
    "documents for /rag/ingest": r"POST (/v1)?/rag/ingest",
    "chats on /usage/ai/chat": r"POST /usage/ai/chat",
    "drafts on /policy/templates": r"POST /policy/templates/(enrich|enrich/stream|suggest)",
    "live sessions": r"(POST|WEBSOCKET) (/openai)?(/v1)?/live/sessions(/.*)?",
}
#: The routes of LiteLLM's API for models that the hook knows, without a prefix such as `/v1`. A later LiteLLM may
#: add one that asks no hook or tells no usage, so the others are refused.
KNOWN = (
    # These ask the hook, which bills or refuses each call.
    r"POST ((engines|deployments)/.+/)?(chat/completions|completions|embeddings|images/(generations|edits))",
    r"POST responses(/compact|/input_tokens|/[^/]+/cancel)?|WEBSOCKET (responses|realtime)",
    r"POST (claude_code_gateway/v1/)?messages(/count_tokens)?",
    r"POST models/.+:(generateContent|streamGenerateContent|countTokens)",
    r"POST audio/(speech|transcriptions)|POST videos(/characters|/edits|/extensions|/[^/]+/remix)?",
    r"POST (moderations|ocr|rerank|rag/query|search(/[^/]+)?|decisions|extraction|(eu_jev/v1/)?systemone)",
    r"POST (batches|fine_tuning/jobs|interactions)(/.+/cancel)?",
    r"POST realtime/(transcription_sessions|(translations/)?(client_secrets|calls))",
    r"POST (litellm-chat/vercel-ai/chat|antigravity/code-assist/[^/]+)",
    r"POST a2a/[^/]+(/message/(send|stream))?|POST mcp(-rest)?(/.*)?",
    # These store something, count tokens or sign a caller in.
    r"POST (files|skills|agents|containers(/[^/]+/files)?|vector_stores(/.+)?|assistants|threads(/[^/]+/messages)?)",
    r"POST (logs|traces(/query)?|litellm-chat/conversations|claude-code/plugins(/upload)?)",
    r"POST (utils/(token_counter|transform_request)|token|introspect)",
)
PREFIX = re.compile(r"(/openai)?(/v1|/v1beta|/v2)?/")
UNKNOWN = "calls on routes that the hook does not know"
#: What the caller and the operator are told of work that is refused.
UNBILLABLE = "%s cannot be billed, so they cannot be used"
REFUSED = "The hook cannot bill %s, so it refuses them. To report their costs yourself, set refuse_unpriced=False"


def watch(refuses: Callable[[], bool], goes_on: GoesOn) -> None:
    """The proxy makes its hooks while it starts, when it is too late for `add_middleware`. It may make many."""
    app = proxy_server.app
    if app.middleware_stack and not getattr(app.state, "quorate_watches_routes", False):
        app.middleware_stack = _Watcher(delaying_departures(app.middleware_stack, goes_on), refuses)
        app.state.quorate_watches_routes = True


def unbillable_work(method: str, route: str) -> str | None:
    """What a request asks for, if the hook must refuse it to every caller."""
    if method not in ("POST", "WEBSOCKET"):
        return None
    for work, pattern in UNHOOKED.items():
        if re.fullmatch(pattern, f"{method} {route}"):
            return work
    request = f"{method} {PREFIX.sub('', route, count=1).rstrip('/')}"
    if any(re.fullmatch(pattern, request) for pattern in KNOWN) or not RouteChecks.is_llm_api_route(route):
        return None
    # A provider's own route asks the hook, and so does one that the operator has configured.
    if any(f"{route}/".startswith(f"{start}/") for start in LiteLLMRoutes.mapped_pass_through_routes.value):
        return None
    return None if InitPassThroughEndpointHelpers.is_registered_pass_through_route(route) else UNKNOWN


class _Watcher:
    def __init__(self, app: App, refuses: Callable[[], bool]) -> None:
        self.app, self._refuses = app, refuses
        self._logged: set[str] = set()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self.app(scope, receive, send)
        # The proxy may be served below a path.
        route = scope["path"].removeprefix(scope.get("root_path", "").rstrip("/"))
        if route == QUEUE:
            path = scope["path"].removesuffix(QUEUE) + QUEUE.removeprefix("/queue")
            scope = {**scope, "path": path, "raw_path": path.encode()}
        elif (work := unbillable_work(scope.get("method", "WEBSOCKET"), route)) and self._refuses():
            if work not in self._logged:
                self._logged.add(work)
                LOG.warning(f"{REFUSED}. The first came to %r", work, route[:NAME_MAX])
            if scope["type"] == "websocket":
                # Before the handshake, the server answers this with 403.
                return await send({"type": "websocket.close"})
            await JSONResponse({"error": {"message": UNBILLABLE % work}}, 403)(scope, receive, send)
            return
        await self.app(scope, receive, send)
