"""A hook for LiteLLM's proxy: it charges an estimate before each call, and settles it afterwards."""

import asyncio
import hashlib
import inspect
import re
import time
import uuid
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from importlib.metadata import version
from typing import Any

import litellm
from fastapi import HTTPException
from litellm.integrations.custom_logger import CustomLogger
from litellm.proxy import proxy_server

from . import estimate, litellm_requests, litellm_routes
from .aio import AsyncClient, give_up
from .litellm_bill import NOTHING, Bill
from .litellm_call import LOG_PATIENCE, Call
from .litellm_disclosure import expose_usage
from .litellm_evidence import Evidence, count
from .litellm_models import Model
from .litellm_pauses import Pauses, is_paused
from .litellm_prices import NAME_MAX, Prices
from .litellm_requests import places
from .litellm_streams import Stream
from .protocol import LOG, Attributes, Decision, Json, QuorateError, why_denied
from .tasks import in_background, is_idle
from .usage import field

__all__ = ["QuorateHook", "by_owner", "by_owner_and_model"]

#: Holds a call's random name, in places that neither its caller nor its provider sees.
KEY = "quorate_call"
#: A call that has ended is remembered until this many others have, because its log may come late.
ENDED_MAX = 20_000
#: LiteLLM calls these only if a hook's own class has them.
NOT_INHERITED = (
    "async_pre_call_hook",
    "async_post_call_response_headers_hook",
    "async_post_call_streaming_iterator_hook",
)
CALLER_HAS_LEFT = 499
#: The seconds for which a shutdown waits for the bills of the last calls, and those between two looks at them.
LAST_CALLS_MAX, LAST_CALLS_POLL = 2 * LOG_PATIENCE, 0.01
#: Older ones miscount some streams.
OLDEST_LITELLM = (1, 108)
#: LiteLLM hashes its own keys and JWTs, but not the others that a `custom_auth` accepts.
HASHED_KEY = re.compile(r"(hashed-jwt-)?[0-9a-f]{64}")


def by_owner(key: Any, _request: Json) -> Mapping[str, str]:
    """The team, else the user, else the hash of the API key."""
    return {"customer": key.team_id or key.user_id or _hashed(key.api_key) or "anonymous"}


def by_owner_and_model(key: Any, request: Json) -> Mapping[str, str]:
    """Adds `model` to those of `by_owner`, if the request names one."""
    model = request.get("model")
    return {**by_owner(key, request), **({"model": model} if model and isinstance(model, str) else {})}


class QuorateHook(CustomLogger):
    """Charges one request and the costs `tokens` and `usd_micros`, and holds permits while the request lasts.

    The estimate is the prompt plus the request's limit on its output, or else `output_tokens`, at LiteLLM's prices
    for the dearest model that could answer. A model that LiteLLM has no price for costs `usd_per_million`, which may
    be 0. Without that, a call that it could answer gets 403 if a matching policy has the cost `usd_micros`.

    Work whose usage LiteLLM never sees gets 403 too, unless you set `refuse_unpriced=False` and `report` it yourself:

    - Batches, fine-tuning, calls with `background`, streams from several models at once, and realtime sessions that go
      straight to the provider, if a matching policy has either cost. If you allow `background`, a stream is still
      billed what it shows, so report only the rest.
    - Runs of assistants, `/live/sessions`, `/rag/ingest`, `/usage/ai/chat` and drafts on `/policy/templates`. LiteLLM
      asks no hook there, so every caller is refused.
    - Routes of LiteLLM's API for models that the hook does not know, such as the WebSocket `/realtime/translations` and
      those that a later LiteLLM adds. Every caller is refused there too.

    Providers tell of hidden reasoning only at a stream's end. So the hook reads on after a caller has left, and bills
    the whole answer. With `finish_streams=False` the model stops, and the stream is billed as one that is cut short.

    When the proxy shuts down, the hook closes its client, which sends what it keeps and warns of the rest. LiteLLM
    1.117 gives that 5 s.

    If the proxy dies, a call is billed the last cost that Quorate was told. For a stream that has begun, that is the
    least it can have cost: the tokens that the provider has told, or else half of those that the hook counts in the
    text, with the prompt priced as cached. It is 0 for any other call, for a stream on `/vllm` or `/azure`, and for one
    that has fallen back after an error on a model with other attributes.

    `attributes` gets LiteLLM's key and the request. It may be async, and `None` lets a call pass uncounted. For another
    model than the request names, such as a fallback, it is asked again with that one as the request's `model`.

    `pause_by` names the attributes of a provider's limit, such as `"model"`. When a provider answers 429, the hook then
    pauses with only those, as `attributes` gives them for the model that refused. The policy needs `pause_max`. The
    pause lasts as long as the provider's `retry-after-ms` or `Retry-After` says, or else `pause_seconds`.

    - A model with several deployments is paused only once all of them have refused in this process.
    - A call to a paused model goes to its first fallback that Quorate allows. Without one it gets 429.
    - Nothing is paused for a call that brings its own key for the provider, that is larger than OpenAI's whole limit,
      or that is passed through on a provider's own route, such as `/anthropic`.

    Calls that upload, list, fetch or delete something cost no tokens, and answers from LiteLLM's cache no money. The
    hook drops the fields with which a caller could hide a call's model, price or usage, such as `model` in
    `extra_body`. It serves `/queue/chat/completions` as `/chat/completions`, so that it is billed.

    Some usage reaches neither LiteLLM nor the hook:

    - A stream that the provider cuts short is billed without its hidden reasoning. Its whole prompt counts as uncached,
      unless the provider is Anthropic and the API is not Gemini's.
    - If the provider has not told such a stream's tokens, the bill has LiteLLM's count of the text, and 800 tokens for
      each picture, sound or file.
    - A call may end without any usage: a stream on `/vllm` or `/azure` whose caller leaves before the first chunk, or
      an answer in a format that neither knows. It is billed half of its prompt, priced as cached, and the hook warns
      once for each model. Its estimate stays held until it lapses, and the row's `abandoned` then has the rest.
    - A call that LiteLLM gives up on, as after a timeout or with `fastest_response`, is not billed.
    - A call can exceed its estimate, and so the budget, if it has no `max_tokens`, or if its cost depends on a sound's
      length, a document's pages, a fallback's own fields or the provider's tools.
    - The few tokens with which `/health` tests the models are not billed.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        for name in NOT_INHERITED:
            setattr(cls, name, getattr(cls, name))

    def __init__(
        self,
        client: AsyncClient,
        *,
        domain: str,
        attributes: Callable[[Any, Json], Attributes | None | Awaitable[Attributes | None]] = by_owner_and_model,
        output_tokens: int = 4096,
        usd_per_million: float | None = None,
        refuse_unpriced: bool = True,
        finish_streams: bool = True,
        pause_by: str | Sequence[str] = (),
        pause_seconds: float = 5,
    ) -> None:
        super().__init__()
        if tuple(map(int, (found := version("litellm")).split(".")[:2])) < OLDEST_LITELLM:
            raise RuntimeError(f"LiteLLM {found} miscounts some streams; install 1.108 or newer")
        self._client, self._domain, self._attributes = client, domain, attributes
        self._prices, self._finishes_streams = Prices(output_tokens, usd_per_million), finish_streams
        self._refuses_unseen_work = refuse_unpriced
        self._pauses = Pauses(client, domain, pause_by, pause_seconds)
        # A proxy may have several hooks. LiteLLM tells them apart by their public fields.
        self.call_key = f"{KEY}_{uuid.uuid4().hex}"
        #: By name.
        self._running: dict[str, Call] = {}
        self._ended: dict[str, Call] = {}
        #: By the task of each running request. One that is passed through loses its records before its answer.
        self._latest: dict[object, Call] = {}
        litellm_routes.watch(_refuses_unseen_work, _goes_on_alone)
        _close_hooks_at_shutdown()

    async def async_close_proxy(self) -> None:
        """A proxy that a signal has stopped ends without the client's handler for the exit."""
        if next((hook for hook in _hooks() if hook._client is self._client), self) is not self:
            return
        try:
            end = time.monotonic() + LAST_CALLS_MAX
            while (any(hook._running for hook in _hooks()) or not is_idle()) and time.monotonic() < end:
                await asyncio.sleep(LAST_CALLS_POLL)
            await self._client.close()
        except asyncio.CancelledError:
            # LiteLLM waits only a few seconds.
            give_up(self._client)
            raise

    async def async_pre_call_hook(self, user_api_key_dict: Any, cache: Any, data: Json, call_type: str) -> Json:
        await self._begin(user_api_key_dict, data, call_type)
        return data

    async def async_filter_deployments(
        self, model: str, healthy_deployments: list[Json], request_kwargs: Json | None = None, **_: Any
    ) -> list[Json]:
        """A refusal here comes before a deployment is chosen, so LiteLLM does not cool one down for it."""
        request = {**(request_kwargs or {}), "model": model}
        await self._begin_unhooked(request)
        if healthy_deployments and (call := self._find(places(request))):
            _pass_over_if_denied(call, healthy_deployments[0], model)
        return healthy_deployments

    async def async_pre_call_deployment_hook(self, kwargs: Json, call_type: Any) -> None:
        # LiteLLM relays a request even if it has found no deployment for it, as after a refusal.
        await self._begin_unhooked(kwargs)
        if (call := self._find(places(kwargs))) and call.evidence:
            # LiteLLM asks no filter for a deployment that is named by its id.
            _pass_over_if_denied(call, kwargs)
            call.evidence.note_attempt(kwargs)

    async def async_post_call_response_headers_hook(
        self, data: Json, user_api_key_dict: Any, response: Any, **_: Any
    ) -> dict[str, str] | None:
        if not (call := self._find(places(data))):
            return None
        call.note_answer(response)
        return dict(call.bill.metered.decision.headers) if call.bill.metered else None

    async def async_post_call_streaming_iterator_hook(
        self, user_api_key_dict: Any, response: AsyncIterable[Any], request_data: Json
    ) -> AsyncIterator[Any]:
        call = self._find(places(request_data))
        if not call or not call.evidence:
            async for chunk in response:
                yield chunk
            return
        call.follow_stream()
        call.stream.is_finished_alone = self._finishes_streams and await call.is_counted()
        async with aclosing(call.stream.relay(response)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def async_logging_hook(self, kwargs: Json, result: Any, call_type: str) -> tuple[Json, Any]:
        """A caller can switch `async_log_success_event` off, with `no-log`. LiteLLM calls this one regardless."""
        call = self._find([kwargs, *places(kwargs.get("litellm_params") or {})])
        if call and call.note_log(kwargs):
            in_background(call.settle())
        return kwargs, result

    async def async_post_call_failure_deployment_hook(
        self, request_data: Any, exception: Exception, *_: Any, **__: Any
    ) -> None:
        if (call := self._find(places(attempt := dict(request_data)))) and call.evidence:
            call.evidence.has_failed = True
            await self._pauses.note_failed_attempt(call, attempt, exception)

    async def async_post_call_failure_hook(
        self, request_data: Json, original_exception: Exception, *_: Any, **__: Any
    ) -> None:
        if (call := self._find(places(request_data))) and call.evidence:
            await self._pauses.note_failed_call(call, original_exception)
            call.evidence.note_failure()
            call.evidence.has_left |= field(original_exception, "status_code") == CALLER_HAS_LEFT

    async def _ask(self, key: Any, request: Json) -> Attributes | None:
        attributes = self._attributes(key, request)
        return await attributes if inspect.isawaitable(attributes) else attributes

    async def _begin_unhooked(self, request: Json) -> None:
        """Some routes go straight to LiteLLM's router, without `async_pre_call_hook`."""
        records = places(request)
        key = next(filter(None, (record.get("user_api_key_auth") for record in reversed(records))), None)
        call_type = litellm_requests.unhooked_type(request, str(field(key, "request_route")))
        if key and call_type and not any(self.call_key in record for record in records):
            await self._begin(key, request, call_type)

    async def _begin(self, key: Any, data: Json, call_type: str) -> None:
        task, route = asyncio.current_task(), str(field(key, "request_route"))
        request = litellm_requests.with_model(data, call_type, route)
        attributes = await self._ask(key, request)
        if (earlier := self._latest.get(task)) and earlier.is_replaced_by(request, call_type):
            earlier.evidence = None
            await earlier.bill.withdraw()
        name, bill = str(uuid.uuid4()), Bill(self._client, self._domain)
        call = Call(request, call_type, attributes, partial(self._ask, key), self._prices, bill)
        models: list[Model] = []
        try:
            if not litellm_requests.is_free(call_type, route):
                models = await asyncio.to_thread(self._prepare, call, data, request, route, field(key, "team_id"))
                await self._refuse_unbillable(call, models, litellm_requests.job_of(request, call_type, route))
            await _admit(call, request, models)
        except QuorateError as refusal:
            # Its text may name policies, so the caller does not get it.
            LOG.error("%s. The hook sends only the costs `tokens` and `usd_micros` to %r", refusal, self._domain)
            raise HTTPException(500, "the limits cannot be checked") from None
        for place in places(data):
            place[self.call_key] = name
        self._running[name] = self._latest[task] = call
        # No hook is sure to see a caller hang up, but the request's task always ends.
        assert task is not None
        task.add_done_callback(lambda task: in_background(self._end(name, task)))

    async def _refuse_unbillable(self, call: Call, models: list[Model], job: str | None) -> None:
        """Only where a policy would miss the cost. A `job` goes on at the provider, unseen by LiteLLM."""
        if job and self._refuses_unseen_work and await _counts_any_cost(call, models):
            self._prices.warn(litellm_routes.REFUSED % job)
            raise HTTPException(403, litellm_routes.UNBILLABLE % job)
        for model in {model.name: model for model in models if self._prices.lacks(model)}.values():
            if "usd_micros" in await _counted_costs(call, await call.attributes_of(model)):
                name = repr(model.name[:NAME_MAX])
                fix = "Give it a price in LiteLLM, which may be 0, or set usd_per_million"
                self._prices.warn(f"LiteLLM has no price for the model {name}, so it is refused. {fix}")
                raise HTTPException(403, f"the model {name} has no price, so it cannot be used")

    def _prepare(self, call: Call, data: Json, request: Json, route: str, team: str | None) -> list[Model]:
        """Estimates a call, and returns the models that could answer it. It counts tokens, which takes time."""
        models = litellm_requests.models_of(request, call.call_type, route, team)
        if call.attributes is None and all(model.name == call.model for model in models):
            # It cannot fall back on a model that is counted.
            return []
        most = estimate.of(request, call.call_type, self._prices.output_tokens, count)
        answers = estimate.model_count(request, call.call_type)
        call.estimate = self._prices.estimate(models, most, answers, request.get("service_tier"))
        call.evidence = Evidence(request, call.call_type, models, most)
        hides_usage = expose_usage(data, call.call_type, route, models)
        call.stream = Stream(is_finished_alone=self._finishes_streams, hides_usage=hides_usage)
        return models

    async def _end(self, name: str, task: asyncio.Task[Any]) -> None:
        self._latest.pop(task, None)
        try:
            has_result = not task.cancelled() and not task.exception() and task.result() is not None
            await self._running[name].end(is_handed_over=has_result)
        finally:
            if (call := self._running.pop(name)).evidence:
                self._ended[name] = call
            if len(self._ended) > ENDED_MAX:
                del self._ended[next(iter(self._ended))]

    def _find(self, records: list[Json]) -> Call | None:
        names = (str(record.get(self.call_key)) for record in records)
        named = (self._running.get(name) or self._ended.get(name) for name in names)
        return next(filter(None, named), self._latest.get(asyncio.current_task()))


def _hooks() -> list[QuorateHook]:
    """A module may make hooks that the proxy's configuration does not list."""
    return [hook for hook in litellm.callbacks if isinstance(hook, QuorateHook)]


def _close_hooks_at_shutdown() -> None:
    """Only for a LiteLLM that does not call `async_close_proxy` itself, such as 1.108."""
    if hasattr(CustomLogger, "async_close_proxy") or getattr(proxy_server.app.state, "quorate_closes_hooks", False):
        return
    shut_down = proxy_server.proxy_shutdown_event

    async def close_and_shut_down(*arguments: Any, **options: Any) -> None:
        try:
            await asyncio.gather(*(hook.async_close_proxy() for hook in _hooks()))
        finally:
            await shut_down(*arguments, **options)

    proxy_server.proxy_shutdown_event = close_and_shut_down
    proxy_server.app.state.quorate_closes_hooks = True


def _refuses_unseen_work() -> bool:
    return any(hook._refuses_unseen_work for hook in _hooks())


async def _goes_on_alone(task: object) -> bool:
    """Whether a hook needs the answer to the call that a request's task makes, even if its caller leaves."""
    if proxy_server.general_settings.get("cancel_on_disconnect"):
        return False
    for hook in _hooks():
        if (call := hook._latest.get(task)) and call.evidence:
            if (hook._finishes_streams or call.evidence.awaits_opening_usage) and await call.is_counted():
                return True
    return False


async def _admit(call: Call, request: Json, models: list[Model]) -> None:
    """Charges the estimate for the request's model, or if that is paused, for the first fallback that is allowed."""
    if call.attributes is None:
        return
    first = (await call.bill.begin(call.attributes, call.estimate or NOTHING)).decision
    if not is_paused(first):
        return _raise_if_denied(first)
    call.denials[str(call.model)], denied = first, [(call.attributes, first)]
    for model in litellm_requests.stand_ins(request, call.call_type, models):
        if (attributes := await call.attributes_of(model)) is None:
            return
        decision = next((denial for others, denial in denied if others == attributes), None)
        decision = decision or (await call.bill.begin(attributes, call.estimate)).decision
        if decision.allowed:
            return
        call.denials[model.name] = decision
        denied.append((attributes, decision))
    _raise_if_denied(first)


def _pass_over_if_denied(call: Call, deployment: Json, asked: str | None = None) -> None:
    """The error makes LiteLLM go on to the next fallback, by its own rules of access and order."""
    names = call.evidence.names_of(deployment) if call.denials and call.evidence else []
    names = [name for name in names if name == asked] or names
    if names and all(name in call.denials for name in names):
        error = _denial(call.denials[names[0]])
        # LiteLLM would otherwise wait, and ask for the same model again.
        error.num_retries = 0
        raise error


async def _counts_any_cost(call: Call, models: list[Model]) -> bool:
    """For the request's model, or for one of its fallbacks."""
    asked: list[Attributes | None] = []
    for model in None, *models:
        if (attributes := await call.attributes_of(model)) not in asked:
            asked.append(attributes)
            if await _counted_costs(call, attributes):
                return True
    return False


async def _counted_costs(call: Call, attributes: Attributes | None) -> set[str]:
    if attributes is None:
        return set()
    decision, costs = await call.bill.counted_costs(attributes)
    # A fallback whose own limit is used up does not stop the call, nor does a pause that a fallback can get around.
    if attributes == call.attributes and not is_paused(decision) or not decision.decided:
        _raise_if_denied(decision)
    return costs


def _raise_if_denied(decision: Decision) -> None:
    if not decision.allowed:
        raise _denial(decision)


def _denial(decision: Decision) -> HTTPException:
    return HTTPException(decision.status, why_denied(decision), dict(decision.headers))


def _hashed(api_key: str | None) -> str | None:
    return hashlib.sha256(api_key.encode()).hexdigest() if api_key and not HASHED_KEY.fullmatch(api_key) else api_key
