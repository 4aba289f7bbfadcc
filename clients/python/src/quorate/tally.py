"""What a metered call sends, and when. Nothing here does I/O: each client runs the steps in the background."""

import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import Any, NamedTuple, TypeVar

from . import protocol
from .corrections import Correction
from .protocol import LOG, Costs, Decision, Json, Permit, QuorateError, Reply, Settings
from .regions import DOUBT_MAX, Call, Regions

#: The most that Quorate takes.
COST_MAX = 10**15
#: The seconds between the rounds of a call that Quorate has not answered, and between reports of late costs.
PAUSE = 1.0
PAUSE_MAX = 4.0


class Post(NamedTuple):
    call: Call
    path: str
    body: Json


class Pause(NamedTuple):
    """`Tally.wake` ends it early. `None` waits only for that."""

    seconds: float | None


T = TypeVar("T")
#: A `Post` gets its `Reply`.
Steps = Generator[Post | Pause, Any, T]


@dataclass(frozen=True)
class Means:
    """What a client lends to its metered calls."""

    settings: Settings
    regions: Regions
    #: Bounds the calls that have ended, and go on trying.
    retries: threading.Semaphore


class Tally:
    """The state of one metered call. Any thread may count and finish it."""

    #: As the application knows it.
    permit: Permit

    def __init__(
        self, means: Means, request: Json, *, has_own_id: bool, run: Callable[["Tally", Steps[None]], None]
    ) -> None:
        """`run` starts further steps, for costs that come after the end."""
        self._means, self._request, self._has_own_id, self._run = means, request, has_own_id, run
        #: Set by whoever runs the steps. The garbage collector may call it, so it takes no lock.
        self.wake: Callable[[], object] = lambda: None
        #: Whether the first round of the end was confirmed.
        self.outcome = Future[bool]()
        self.outcome.set_running_or_notify_cancel()
        #: A renewal, a repeated acquisition, a settlement, a report and a release may each time out.
        self.end_within = 5 * means.settings.timeout
        # The garbage collector may close a generator that counts, while its thread holds the lock.
        self._lock = threading.RLock()
        self._used = dict.fromkeys(request["costs"], 0)
        #: What has been sent, or is on its way. `None` before the end.
        self._billed: dict[str, int] | None = None
        self._is_finished = self._is_abandoned = self._is_hurried = self._refunds = False
        self._is_running = True
        #: Whether the call has outlasted its receipt, so that the difference must be reported.
        self._is_forgotten = False
        #: Until then the region repeats an admission whose answer was lost. 0 if there is no such doubt.
        self._doubt_ends_at = 0.0

    @property
    def is_over(self) -> bool:
        return self._is_finished or self._is_abandoned

    def admit(self, decision: Decision, call: Call, asked_at: float) -> None:
        self.permit = self._charged = Permit(decision, asked_at)
        # A caller with an id of its own may repeat a denied call, and must find that admission standing.
        if call.maybe_charged_in and not call.reply.is_final and (decision.allowed or not self._has_own_id):
            self._doubt_ends_at = asked_at + DOUBT_MAX
        if not decision.allowed:
            self._is_finished = self._refunds = True
            self.outcome.set_result(True)

    @property
    def has_work(self) -> bool:
        return self.permit.decision.allowed or bool(self._doubt_ends_at)

    def used(self) -> Costs:
        with self._lock:
            return dict(self._used)

    def count(self, costs: Costs, *, adds: bool) -> None:
        if not self.permit.decision.allowed:
            raise ValueError("the call is denied; look at decision.allowed before doing its work")
        with self._lock:
            self._used.update({name: self._total(name, cost, adds) for name, cost in costs.items()})
            is_late = not self._is_running and not self._refunds and self._used != self._billed
            self._is_running |= is_late
        if is_late:
            self._run(self, self._report_late_costs())

    def finish(self, *, refunds: bool) -> None:
        with self._lock:
            if self.is_over:
                return
            self._refunds, self._is_finished = refunds, True
        self.wake()

    def abandon(self) -> None:
        if not self.is_over:
            self._is_abandoned = True
            self.wake()

    def hurry(self) -> None:
        """The client closes, so there is time for only one more round."""
        self._is_hurried = True
        self.finish(refunds=False)
        self.wake()

    def steps(self) -> Steps[None]:
        yield from self._keep()
        if self._is_abandoned:
            LOG.warning("The call %r was dropped before its end, and is settled now. Call `end`", self._request["id"])
        with self._lock:
            self._billed = dict(self._used)
        try:
            yield from self._persist(self._end(self._billed), self._billed)
        finally:
            self._tell(False)
        yield from self._report_late_costs()

    def _total(self, name: str, cost: int, adds: bool) -> int:
        if name not in self._used:
            raise ValueError(f"the estimate has no cost {name!r}; give it to `begin` in costs, even if as 0")
        before = self._used[name] if adds else 0
        if not isinstance(cost, int) or isinstance(cost, bool) or not 0 <= cost <= COST_MAX - before:
            raise ValueError(f"the cost {name!r} is {cost!r}; give a whole number from 0, up to {COST_MAX} in all")
        return before + cost

    def _keep(self) -> Steps[None]:
        while not self.is_over:
            permit = self._charged
            renews = permit.handle and permit.held
            yield Pause(PAUSE if self._doubt_ends_at else permit.renew_in() if renews else None)
            if self.is_over:
                return
            if self._doubt_ends_at:
                yield from self._resolve_doubt()
            elif renews and permit.held:
                asked_at = time.monotonic()
                permit.renewed((yield self._post("/v1/renew", {"lease": permit.handle})), asked_at)

    def _resolve_doubt(self) -> Steps[None]:
        """Repeats an acquisition whose answer was lost, for its receipt and handle."""
        asked_at, settings = time.monotonic(), self._means.settings
        if asked_at < self._doubt_ends_at:
            reply: Reply = yield self._post("/v1/acquire" + settings.query, self._request)
            if not reply.is_final:
                return
            if reply.status == HTTPStatus.OK and "allowed" in reply.body:
                self._charged = Permit(settings.decision(self._request, reply), asked_at)
            elif reply.status == HTTPStatus.CONFLICT and not self._has_own_id:
                # It was charged, and its permits have ended since.
                self._charged = Permit(Decision(True, 200, True, request=self._request, url=reply.url), asked_at)
        else:
            protocol.log_unconfirmed(self._request, "the acquisition", "no answer came, so its estimate may stay")
        self._doubt_ends_at = 0

    def _end(self, costs: Costs) -> Steps[None]:
        """Each `Pause` follows a round that has left something undone."""
        while self._doubt_ends_at:
            yield from self._resolve_doubt()
            if self._doubt_ends_at:
                yield Pause(None)
        permit = self._charged
        is_settled = None if permit.decision.allowed else True
        is_released = not permit.handle
        while True:
            if is_settled is None:
                is_settled = yield from self._settle(permit.decision, costs)
            if not is_released:
                permit.released()
                is_released = (yield self._post("/v1/release", {"lease": permit.handle})).is_final
            self._tell(is_settled is True)
            if is_settled is not None and is_released:
                return
            yield Pause(None)

    def _settle(self, decision: Decision, costs: Costs) -> Steps[bool | None]:
        """Whether it is confirmed, or `None` if another round may help."""
        if self._is_forgotten:
            decision = replace(decision, answer={**decision.answer, "receipt": None})
        correction = protocol.refund(decision) if self._refunds else protocol.settlement(decision, costs)
        if correction is None:
            return True
        result = yield from self._correct(decision, *correction)
        if self._is_forgotten and "receipt" in correction[1]:
            return (yield from self._settle(decision, costs))
        return result

    def _correct(self, decision: Decision, path: str, body: Json) -> Steps[bool | None]:
        correction = Correction(decision, body)
        if (result := correction.earlier_result()) is not None:
            return result
        call = self._means.regions.only(decision.url, may_repeat=correction.may_repeat)
        reply: Reply = yield Post(call, path, body)
        if reply.body.get("settled") is False:
            self._is_forgotten = True
            return False
        if not reply.is_final and (correction.may_repeat or not call.maybe_charged_in):
            correction.withdraw()
            return None
        try:
            return correction.result(reply, may_have_counted=call.maybe_charged_in is not None)
        except QuorateError:
            return False

    def _report_late_costs(self) -> Steps[None]:
        while True:
            with self._lock:
                assert self._billed is not None
                late = {name: cost - self._billed[name] for name, cost in self._used.items()}
                self._billed = dict(self._used)
                if self._refunds or not any(late.values()):
                    self._is_running = False
                    return
            yield from self._persist(self._report(late), late)
            if not self._is_hurried:
                yield Pause(PAUSE)

    def _report(self, costs: Costs) -> Steps[None]:
        decision = self._charged.decision
        body = {**self._request, "id": protocol.new_id(), "cost": 0, "costs": costs}
        while (yield from self._correct(replace(decision, unremembered={}), "/v1/report", body)) is None:
            yield Pause(None)

    def _persist(self, rounds: Steps[None], costs: Costs) -> Steps[None]:
        """Runs `rounds`, and gives a length to their pauses, for as long as the region remembers ids."""
        ends_at, pause, has_place = time.monotonic() + DOUBT_MAX, PAUSE, False
        reply: Reply | None = None
        failure = ""
        try:
            while step := advance(rounds, reply):
                if isinstance(step, Post):
                    reply = yield step
                    failure = reply.text if reply and not reply.is_final else failure
                    continue
                has_place = has_place or self._means.retries.acquire(blocking=False)
                goes_on = has_place and not self._is_hurried and time.monotonic() + pause < ends_at
                if pause == PAUSE or not goes_on:
                    what = "the refund or release" if self._refunds else f"the costs {dict(costs)} or the release"
                    sequel = "trying again" if goes_on else "giving up"
                    protocol.log_unconfirmed(self._request, what, f"{failure!r}; {sequel}")
                self._tell(False)
                if not goes_on:
                    return
                yield Pause(pause)
                pause = min(2 * pause, PAUSE_MAX)
        finally:
            if has_place:
                self._means.retries.release()

    def _tell(self, is_confirmed: bool) -> None:
        """Only the first outcome counts."""
        if not self.outcome.done():
            self.outcome.set_result(is_confirmed)

    def _post(self, path: str, body: Json) -> Post:
        return Post(self._means.regions.only(self.permit.decision.url), path, body)


def advance(steps: Steps[None], reply: Reply | None) -> Post | Pause | None:
    """Gives the last step's reply, and returns the next step. The first call has no reply."""
    try:
        return steps.send(reply)
    except StopIteration:
        return None
