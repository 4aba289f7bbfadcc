"""What a request to LiteLLM asks for."""

import re

from .estimate import MANAGES, NESTS, PASSES_THROUGH, model_count
from .litellm_models import FALLBACKS, Model, by_name, candidates, fallbacks_after_an_error
from .protocol import Json

#: LiteLLM keeps its metadata under either name, by endpoint.
METADATA = ("litellm_metadata", "metadata")
#: Providers charge nothing there.
FREE_ROUTE = re.compile(r"[\w/.:@-]*(/count[_-]tokens|:countTokens|/input_tokens|/moderations)")
#: They charge there, but the model is in a form or a WebSocket's address, which LiteLLM does not pass to a hook.
MEDIA_ROUTE = re.compile(r"/(realtime|live|listen|speak|transcript|transcribe|audio/\w+|images/\w+)$")
#: Where Gemini, Vertex, Bedrock and Azure name the model.
MODEL_IN_ROUTE = re.compile(r"/(?:models?|deployments)/([^/]+)(?::[a-zA-Z]+$|/)")
#: Work that goes on at the provider, by LiteLLM's call type or by the end of a provider's own route.
JOBS = {
    "batches": r"create_batch$|/batches$|:batchGenerateContent$|/batchPredictionJobs$|/model-invocation-job$",
    "fine-tuning jobs": r"create_fine_tuning_job$|/fine_tuning/jobs$|/tuningJobs$",
    "runs": r"create_run$|/runs$",
    "direct realtime sessions": r"realtime_\w+$|/realtime/[\w/]+$|/live/sessions$",
}
#: What a provider may take for true. Other values of `background` describe a picture.
TRUTHS = ("true", "t", "yes", "y", "on", "1", "1.0")
#: The fields that LiteLLM adds to a request on a provider's own route, beside those with its prefix.
ADDED = ("is_streaming_request", "metadata", "proxy_server_request")
#: A fallback may have fields of its own, which then replace the request's.
HAVE_FALLBACKS = (*FALLBACKS, "router_settings_override")
#: The fields and headers with a key for the provider, and the fields of a request that may hold those.
KEYS = ("api_key", "api-key", "authorization", "x-api-key", "x-goog-api-key")
HOLD_KEYS = ("headers", "extra_headers", "provider_specific_header", *FALLBACKS)


def places(request: Json) -> list[Json]:
    """LiteLLM's own records of a call. Other `metadata` is the caller's, and goes to the provider."""
    found = [one for name in METADATA if isinstance(one := request.get(name), dict) and "user_api_key" in one]
    details = getattr(request.get("litellm_logging_obj"), "model_call_details", None)
    return found if details is None else [details, *found]


def unhooked_type(request: Json, route: str) -> str | None:
    """The type of a call to LiteLLM's router, if it may come from a route that calls no `async_pre_call_hook`."""
    if route.endswith("/rag/query"):
        return "acompletion" if "messages" in request else None
    return "allm_passthrough_route" if "endpoint" in request and "method" in request else None


def brings_own_key(request: Json) -> bool:
    """Whether its caller may use an account of its own at the provider."""
    return bool(request.get("api_key")) or _has_key([request.get(name) for name in HOLD_KEYS])


def _has_key(value: object) -> bool:
    if isinstance(value, dict):
        return any(str(name).lower() in KEYS or _has_key(inner) for name, inner in value.items())
    return isinstance(value, list) and any(map(_has_key, value))


def is_free(call_type: str, route: str) -> bool:
    return bool(MANAGES.search(call_type) or PASSES_THROUGH.search(call_type) and FREE_ROUTE.fullmatch(route))


def is_background(request: Json) -> bool:
    """Whether the model may go on after its answer has ended. A fallback may have fields of its own."""
    unseen: list[tuple[object, bool]] = [(request, False)]
    while unseen:
        match unseen.pop():
            case list(items), is_rule:
                unseen += ((item, is_rule) for item in items)
            case dict(rules), True if not isinstance(rules.get("model"), str):
                unseen += [(rules, False), *((fallbacks, True) for fallbacks in rules.values())]
            case dict(fields), _:
                if str(fields.get("background")).lower() in TRUTHS:
                    return True
                unseen += ((fields.get(name), False) for name in NESTS)
                unseen += ((fields.get(name), True) for name in HAVE_FALLBACKS)
    return False


def job_of(request: Json, call_type: str, route: str) -> str | None:
    """The kind of work whose usage LiteLLM would never see."""
    if is_background(request):
        return "calls with `background`"
    if request.get("stream") and model_count(request, call_type) > 1 and not request.get("fastest_response"):
        return "streams from several models"
    # LiteLLM 1.108 does not tell the method on a provider's own route, but a request that only reads has no body.
    has_body = any(not name.startswith(("litellm_", "_")) and name not in ADDED for name in request)
    # A realtime session can be opened without a body.
    subject = route if PASSES_THROUGH.search(call_type) and (has_body or "/realtime/" in route) else call_type
    return next((kind for kind, pattern in JOBS.items() if re.search(pattern, subject)), None)


def with_model(request: Json, call_type: str, route: str) -> Json:
    """A provider's own route may name the model in its path, and then heeds no other."""
    found = call_type == "pass_through_endpoint" and MODEL_IN_ROUTE.search(route)
    return request | {"model": found[1]} if found else request


def stand_ins(request: Json, call_type: str, models: list[Model]) -> list[Model]:
    """Those of `models` that LiteLLM would ask, one after the other, if the request's own model failed."""
    if not models or PASSES_THROUGH.search(call_type) or model_count(request, call_type) > 1:
        return []
    named = {model.name: model for model in models}
    return [named[name] for name in fallbacks_after_an_error(request, request["model"]) if name in named]


def models_of(request: Json, call_type: str, route: str, team: str | None) -> list[Model]:
    """Those that could answer, beginning with the one that is asked first."""
    if not isinstance(model := request.get("model"), str) or not model:
        return [Model(route, route)] if PASSES_THROUGH.search(call_type) and MEDIA_ROUTE.search(route) else []
    names = [name.strip() for name in model.split(",")] if model_count(request, call_type) > 1 else [model]
    routed = [] if call_type == "pass_through_endpoint" else candidates(request, names, team)
    return routed or [by_name(model, route)]
