"""Changes a request to LiteLLM so that none of its fields can hide what it uses."""

from contextlib import suppress

import litellm
from litellm.proxy import proxy_server

from .litellm_models import Model
from .litellm_requests import HAVE_FALLBACKS, METADATA
from .protocol import Json

STREAMING = ("stream", "stream_options")
#: In `extra_body` they reach the provider, while LiteLLM goes by the request's own.
OVERRIDES = ("model", *STREAMING)
#: The first version of Azure's API that takes `stream_options`.
AZURE_TELLS_USAGE = "2024-09"
#: A fallback must not replace these. LiteLLM guards its records and prices only at the top of a request.
RESERVED = (*STREAMING, *METADATA, "litellm_logging_obj", "fallback_depth", "model_info", "base_model", "mock_response")


def expose_usage(request: Json, call_type: str, route: str, models: list[Model]) -> bool:
    """Makes the provider tell LiteLLM what the call uses. Returns whether the hook must hide that from the caller."""
    if call_type == "pass_through_endpoint":
        for metadata in (one for name in METADATA if isinstance(one := request.get(name), dict)):
            metadata.pop("model_info", None)
        return route.startswith("/openai") and route.endswith("/completions") and _ask_for_usage(request)
    request.update(_defused(request))
    is_allowed = proxy_server.general_settings.get("always_include_stream_usage") is not False
    body = request if call_type in ("acompletion", "atext_completion") else _relayed_chat(request)
    is_stream = bool(body.get("stream") and models)
    return is_allowed and is_stream and all(map(_tells_usage, models)) and _ask_for_usage(body)


def _defused(request: Json) -> Json:
    """New values for the fields that could change the model or the stream behind LiteLLM's back."""
    fields = {name: _defused_fallbacks(request[name]) for name in HAVE_FALLBACKS if name in request}
    if isinstance(extra := request.get("extra_body"), dict):
        fields["extra_body"] = {name: value for name, value in extra.items() if name not in OVERRIDES}
    if isinstance(dropped := request.get("additional_drop_params"), list):
        fields["additional_drop_params"] = [path for path in dropped if not str(path).startswith("stream")]
    return fields


def _defused_fallbacks(rules: object) -> object:
    """A copy, because they may be the settings of a key or team."""
    if isinstance(rules, list):
        return list(map(_defused_fallbacks, rules))
    if not isinstance(rules, dict):
        return rules
    # A rule has the fallbacks of each name.
    if not isinstance(rules.get("model"), str):
        rules = {name: _defused_fallbacks(value) for name, value in rules.items()}
    return {name: value for name, value in (rules | _defused(rules)).items() if name not in RESERVED}


def _relayed_chat(request: Json) -> Json:
    """The body of a request that the router relays as it is, if its provider can be asked for the usage."""
    body, version = request.get("json"), (request.get("request_query_params") or {}).get("api-version")
    is_chat = str(request.get("endpoint")).endswith("completions") and isinstance(body, dict)
    return body if is_chat and body and str(version or AZURE_TELLS_USAGE) >= AZURE_TELLS_USAGE else {}


def _ask_for_usage(request: Json) -> bool:
    """Returns whether the caller has not asked for it. Only the usage has the reasoning that a stream hides."""
    options = request.get("stream_options") or {}
    if not request.get("stream") or not isinstance(options, dict) or options.get("include_usage") is True:
        return False
    request["stream_options"] = options | {"include_usage": True}
    return True


def _tells_usage(model: Model) -> bool:
    with suppress(Exception):
        name, provider, *_ = litellm.get_llm_provider(model.source, model.provider)
        return "stream_options" in litellm.get_supported_openai_params(name, provider)
    return False
