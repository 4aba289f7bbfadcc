"""What one call to LiteLLM has used, from all that LiteLLM and the provider tell of it. Nothing here does I/O."""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from litellm import token_counter

from . import estimate, litellm_models
from .estimate import Estimate, model_count
from .litellm_models import Model
from .litellm_requests import is_background, places
from .protocol import Json
from .usage import Usage, field
from .written import Written

SOCKETS = ("_arealtime", "_aresponses_websocket")
#: How much longer a prompt may get when LiteLLM puts it into another API's format.
REWORDED = 1.05
#: How many times more tokens the hook may count in a text than the provider does.
MISCOUNT = 2


class Answer(NamedTuple):
    model: Model | None
    usage: Usage
    #: As LiteLLM has priced it. `None` if it has not.
    usd: float | None = None


class Evidence:
    """LiteLLM's log is exact where it has one with tokens. It lacks one for many a stream that is cut short."""

    def __init__(self, request: Json, call_type: str, models: list[Model], most: Estimate) -> None:
        self._models, self._most = models, most
        self._has_several, self._is_background = model_count(request, call_type) > 1, is_background(request)
        self._has_several &= not request.get("fastest_response")
        self.is_socket = call_type in SOCKETS
        self._request, self._logging = request, request.get("litellm_logging_obj")
        self.has_answered = self.has_failed = self.has_left = False
        self.written: Written | None = None
        self._asked: Model | None = None
        #: The last request to a fallback, which may have a prompt of its own.
        self._fallback: Json | None = None
        #: By id. A WebSocket or a loop of tools has several.
        self._logged: dict[str, Answer] = {}
        #: The whole answer, and what it says once it has been read.
        self._response: object = None
        self._returned: list[Answer] = []
        #: What the provider and LiteLLM had counted when the call failed.
        self._partial = Usage()

    @property
    def awaits_log(self) -> bool:
        has_failed = self.has_failed or self.written and self.written.has_error
        return not (self._logged or has_failed or self._has_several)

    @property
    def awaits_opening_usage(self) -> bool:
        """Anthropic opens a stream with the usage of its cache. LiteLLM 1.117 keeps that back until the first word."""
        model = self.model()
        return not self.has_answered and model is not None and "claude" in model.source

    def note_attempt(self, request: Json) -> None:
        """LiteLLM asks a deployment."""
        id, names = field(request, "model_info.id"), [record.get("model_group") for record in places(request)]
        # Others may be asked on the side, as by a guardrail.
        if not self._asked or any(model.id == id for model in self._models):
            self._asked, self.has_failed = self._model(id, names), False
            self._fallback = dict(request) if request.get("fallback_depth") else self._fallback

    def note_log(self, details: Json) -> None:
        log = details.get("standard_logging_object")
        if not log:
            return
        is_ours = any(model.id == log["model_id"] for model in self._models)
        # The operator mirrors calls to another model. A caller can set this field too.
        if not is_ours and field(details, "litellm_params.metadata.is_silent_experiment") and log["model_id"]:
            return
        usage = Usage.of({"usage": field(log, "metadata.usage_object")})
        # Some providers count tokens only in the total.
        output = max((log["total_tokens"] or 0) - (log["prompt_tokens"] or 0), log["completion_tokens"] or 0)
        usage = usage._replace(input=log["prompt_tokens"] or 0, output=output)
        usd = 0 if log["cache_hit"] is True else log["response_cost"] or None
        model = self._model(log["model_id"], [log["model_group"]]) if log["model_id"] else self.model()
        self._logged[log["id"]] = Answer(model, usage, usd)

    def note_answer(self, response: object) -> None:
        self.has_answered, self._response = True, response

    def note_failure(self) -> None:
        """The model may have answered all the same: a guardrail or a schema has then refused what it wrote."""
        self.has_failed = True
        details = field(self._logging, "model_call_details") or {}
        self._partial = self._partial.merged(Usage.of({"usage": details.get("combined_usage_object")}))
        if not self.has_answered:
            self._response = details.get("original_response")

    def model(self) -> Model | None:
        """The one that was asked last."""
        return self._asked or next(iter(self._models), None)

    def deployment(self, id: object) -> Model | None:
        """`None` if it is not one of this call's. Others may be asked on the side, as by a guardrail."""
        if not id or not any(model.id == id for model in self._models):
            return None
        return self._model(id, [self._asked.name] if self._asked else [])

    def names_of(self, deployment: Json) -> list[str]:
        """By which this call may reach a deployment. One with a wildcard or an alias has several."""
        id = field(deployment, "model_info.id")
        source = field(deployment, "litellm_params.model") or deployment.get("model")
        same = [model for model in self._models if id and model.id == id]
        return [model.name for model in [model for model in same if model.source == source] or same]

    def only_id(self) -> str | None:
        """That of the call's deployment, unless several could answer."""
        return self._models[0].id if len(self._models) == 1 else None

    def deployments(self, name: str) -> list[Model]:
        return [model for model in self._models if model.name == name]

    def answers(self) -> list[Answer] | None:
        """`None` if the usage cannot be known. It may parse a body or count tokens, which takes time."""
        logs = list(self._logged.values())
        logged = [answer for answer in logs if answer.usage.total or answer.usd]
        # A request that asks no model may fetch a stored answer, whose usage has been billed.
        if self.is_socket or not self._models and not self._most.output:
            return logged
        # LiteLLM logs only one of several models' answers.
        if self._has_several or not logged:
            self._returned += (answer for answer in self._answers_in(self._response) if answer.usage.total)
            self._response = None
            if self._returned:
                return self._returned
        if streamed := self._streamed(logged):
            return [streamed]
        if logged:
            return logged
        if self.written and (usage := self.written.usage_in_the_tail()).total:
            return [Answer(self.model(), usage)]
        if self.has_left:
            return [Answer(self.model(), Usage(self._prompt_tokens()))]
        is_refused = self.written and self.written.has_error and self.written.is_empty
        if is_refused or self.has_failed and not self.has_answered:
            return []
        return logs if logs and not self._most.output else None

    def forget_request(self) -> None:
        """A late log does not need it."""
        self._logging = self._response = self._fallback = None
        self._request = {}

    def prompt_text_tokens(self) -> int:
        """Without pictures, sounds and files, whose tokens are a guess. It takes time."""
        return self._prompt_tokens() - estimate.of(self._fallback or self._request, "", 0, lambda _: 0).input

    def least_usage(self, prompt_tokens: int, counter: Callable[[str], int]) -> Usage:
        """What a running stream has used, with every doubt in the caller's favour, so that no bill is lower."""
        written = self.written
        is_fetched = not self._models and not self._most.output
        if not written or written.is_empty or is_fetched or self._has_several or self._is_from_cache():
            return Usage()
        told = written.usage
        prompt = told.input or max(prompt_tokens, 0) // MISCOUNT
        output = told.output + (written.output(counter) - told.output) // MISCOUNT
        # Most providers tell only at the end how much of the prompt came from their cache.
        cached = told.cache_read if told.cache_read or told.cache_written else prompt
        return Usage(prompt, output, cached, told.cache_written)

    def least_untold_usage(self) -> Usage:
        """For a call that has ended without `answers`. A model that was asked has read the prompt. It takes time."""
        prompt = max(self.prompt_text_tokens(), 0)
        seen, was_asked = self.least_usage(prompt, count), self._asked or self.has_answered
        # The operator reports what is used in the background.
        if seen.total or not was_asked or self._is_background or self._is_from_cache():
            return seen
        return Usage(prompt // MISCOUNT, 0, prompt // MISCOUNT)

    def _streamed(self, logged: list[Answer]) -> Answer | None:
        """What the stream itself shows, unless the log is as good."""
        written = self.written
        if not written or not written.is_readable or len(logged) > 1 or written.has_error and written.is_empty:
            return None
        # The model goes on without its stream.
        if self._is_background and not written.usage.output:
            return None
        usage = written.usage.merged(self._partial)._replace(output=written.output(count))
        # LiteLLM counts the request's prompt, even if a fallback was sent its own.
        if not written.has_ended and not written.usage.input and self._prompt_tokens() > self._most.input * REWORDED:
            usage, logged = usage._replace(input=0), []
        for log in logged:
            if log.usd == 0 or _is_complete(log.usage, written, usage.output):
                return None
            usage = usage if usage.input else log.usage._replace(output=max(usage.output, log.usage.output))
        usage = usage._replace(input=usage.input or self._prompt_tokens())
        return Answer(self.model(), usage, 0 if self._is_from_cache() else None)

    def _is_from_cache(self) -> bool:
        return not self._fallback and field(self._logging, "caching_details.cache_hit") is True

    def _prompt_tokens(self) -> int:
        return (estimate.of(self._fallback, "", 0, count) if self._fallback else self._most).input

    def _answers_in(self, response: object) -> Iterator[Answer]:
        if isinstance(response, list):
            for part in response:
                yield from self._answers_in(part)
        else:
            hidden = field(response, "_hidden_params")
            model = self._model(id, []) if (id := field(hidden, "model_id")) else self.model()
            yield Answer(model, Usage.of(_parsed(response)), field(hidden, "response_cost") or None)

    def _model(self, id: object, names: list[object]) -> Model | None:
        """A deployment with a wildcard has many names."""
        if self._models and not self._models[0].id:
            return self._models[0]
        same = [model for model in self._models if model.id == id]
        named = [model for model in same if model.name in names]
        return next(iter(named or same), None) or litellm_models.by_id(id) or next(iter(self._models), None)


def _is_complete(logged: Usage, written: Written, output: int) -> bool:
    """The log of a stream that was cut short may lack the input, or have only the few tokens of its first event."""
    if not logged.input or logged.output < written.usage.output:
        return False
    return MISCOUNT * logged.output >= output or written.has_ended and not written.usage.total and logged.output > 1


def count(text: str) -> int:
    return int(token_counter(text=text))


def _parsed(answer: Any) -> object:
    with suppress(ValueError, RecursionError):
        return json.loads(answer) if isinstance(answer, str | bytes) else answer
    return None
