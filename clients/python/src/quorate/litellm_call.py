"""One call to LiteLLM, from its admission until it is billed."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any

from .estimate import PASSES_THROUGH, SAMPLES
from .litellm_bill import NOTHING, Bill
from .litellm_evidence import Evidence, count
from .litellm_models import Model
from .litellm_prices import Prices
from .litellm_requests import brings_own_key
from .litellm_streams import Stream
from .protocol import LOG, Attributes, Costs, Decision, Json
from .usage import Usage

#: The seconds for which the end of a call waits for LiteLLM's log. A later log corrects the bill.
LOG_PATIENCE = 1
#: The seconds for which a stream holds its permits after its request's task has ended.
STREAM_MAX = 3600
#: The seconds between two updates of a running stream's cost.
PROGRESS_EVERY = 2

Ask = Callable[[Json], Awaitable[Attributes | None]]


class Call:
    def __init__(
        self, request: Json, call_type: str, attributes: Attributes | None, ask: Ask, prices: Prices, bill: Bill
    ) -> None:
        """`ask` gives the attributes of a request."""
        self.call_type, self.model, self.attributes = call_type, request.get("model"), attributes
        self.bill, self._prices, self._service_tier = bill, prices, request.get("service_tier")
        self.brings_own_key = brings_own_key(request)
        self._question: tuple[Ask, Json] | None = (ask, dict(request))
        self._attributes_by_model = {str(self.model): attributes}
        #: `None` if the call costs nothing.
        self.evidence: Evidence | None = None
        self.estimate: Costs = {}
        #: By name, the models that Quorate has denied to a call that it has admitted for a fallback.
        self.denials: dict[str, Decision] = {}
        self.stream = Stream(is_finished_alone=False, hides_usage=False)
        self._logged, self._billing = asyncio.Event(), asyncio.Lock()
        self._has_ended = False
        self._progress: asyncio.Task[None] | None = None

    def is_replaced_by(self, request: Json, call_type: str) -> bool:
        """If one of LiteLLM's own limits refuses a model, it asks every hook again, for the fallback."""
        is_unused = not (self.evidence and self.evidence.has_answered) and not self._logged.is_set()
        return is_unused and call_type == self.call_type and request.get("model") != self.model

    async def is_counted(self) -> bool:
        """By the model that was asked last."""
        return await self.attributes_of(self.evidence.model() if self.evidence else None) is not None

    async def known_attributes_of(self, model: Model) -> Attributes | None:
        """Never another model's, which a bill falls back on."""
        await self.attributes_of(model)
        return self._attributes_by_model.get(model.name)

    def note_answer(self, response: Any) -> None:
        if not self.evidence or response is None:
            return
        if not hasattr(response, "aiter_bytes") or not hasattr(response, "is_error"):
            self.evidence.note_answer(response)
            if hasattr(response, "__aiter__") and not PASSES_THROUGH.search(self.call_type):
                self.follow_stream()
        elif response.is_error:
            self.evidence.has_failed = True
        elif response.is_closed:
            self.evidence.note_answer(response.content)
        else:
            self.evidence.note_answer(None)
            self.follow_stream()
            self.stream.tap(response)

    def follow_stream(self) -> None:
        """The answer is a stream. Until the call ends, its cost is kept up to date."""
        if not self.evidence:
            return
        self.evidence.written = self.stream.written
        if self.bill.metered and not self._progress and not self._has_ended:
            self._progress = asyncio.create_task(self._tell_progress(self.evidence))

    async def _tell_progress(self, evidence: Evidence) -> None:
        # A stream's text is counted in pieces, of which only the last changes.
        counter = lru_cache(2 * SAMPLES)(count)
        await asyncio.sleep(PROGRESS_EVERY)
        prompt = await asyncio.to_thread(evidence.prompt_text_tokens)
        while True:
            model = evidence.model()
            attributes, usage = await self.attributes_of(model), evidence.least_usage(prompt, counter)
            self.bill.note_progress(attributes, self._at_least(model, usage))
            await asyncio.sleep(PROGRESS_EVERY)

    def note_log(self, details: Json) -> bool:
        """Returns whether to call `settle`. Otherwise the end of the call does that."""
        if self.evidence:
            self.evidence.note_log(details)
        self._logged.set()
        return self._has_ended or bool(self.evidence and self.evidence.is_socket)

    async def end(self, *, is_handed_over: bool) -> None:
        """With keep-alive pings, a request's task hands its answer over to another, which sends the stream."""
        if is_handed_over and self.evidence and self.evidence.written and not self.stream.has_begun:
            await asyncio.sleep(LOG_PATIENCE)
        if self.stream.has_begun and (is_handed_over or self.stream.is_finished_alone):
            await _until(self.stream.closed, STREAM_MAX)
        if self.evidence and self.evidence.awaits_log:
            await _until(self._logged, LOG_PATIENCE)
        self._has_ended = True
        if self._progress:
            self._progress.cancel()
            self._progress = None
        await self.settle()
        self._question = None
        if self.evidence:
            self.evidence.forget_request()

    async def settle(self) -> None:
        async with self._billing:
            has_ended, items = self._has_ended, []
            known, is_whole = await asyncio.to_thread(self._costs)
            for model, costs in known:
                if (attributes := await self.attributes_of(model)) is not None:
                    items.append((attributes, costs))
            await (self.bill.settle(items, is_whole=is_whole) if has_ended else self.bill.report(items))

    def _costs(self) -> tuple[list[tuple[Model | None, Costs]], bool]:
        """Those that are known, and whether they are all."""
        if not self.evidence:
            return [], True
        if (answers := self.evidence.answers()) is not None:
            return [(answer.model, self._prices.costs(*answer, self._service_tier)) for answer in answers], True
        model = self.evidence.model()
        self._prices.warn_of_untold_usage(model)
        return [(model, self._at_least(model, self.evidence.least_untold_usage()))], False

    def _at_least(self, model: Model | None, usage: Usage) -> Costs:
        return self._prices.at_least(model, usage, self._service_tier) if usage.total else NOTHING

    async def attributes_of(self, model: Model | None) -> Attributes | None:
        """Those that the request would have had, if it had named this model."""
        if not model or not self.model:
            return self.attributes
        if model.name not in self._attributes_by_model and self._question:
            ask, request = self._question
            try:
                self._attributes_by_model[model.name] = await ask(request | {"model": model.name})
            except Exception:
                LOG.exception("`attributes` has failed for the model %r, so the first ones are billed", model.name)
        return self._attributes_by_model.get(model.name, self.attributes)


async def _until(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
