"""What a metered call sends, and when. It has no thread or task of its own."""

import os
import threading
import time
import weakref
from concurrent.futures import Future
from functools import partial
from http import HTTPStatus

from . import protocol
from .background import Background
from .corrections import Correction
from .later import Later
from .outbox_entry import Entry
from .outcome import Outcome
from .protocol import COST_MAX, LOG, Costs, Decision, Json, Permit
from .regions import Call
from .undecided import Undecided

#: The seconds before a call's first sign of life, and the fewest between two. Each is an entry in the cluster's log.
PROGRESS_INTERVAL = 5.0
#: The seconds for which costs that come after the end are collected into one report.
LATE_DELAY = 1.0


class Tally:
    """The state of one metered call. Any thread may count and finish it."""

    #: As the application knows it.
    permit: Permit
    #: The arguments of the last `_tell_later`.
    _confirmed: tuple[Decision, Costs, float]

    def __init__(self, background: Background, request: Json, *, has_own_id: bool, owner: object = None) -> None:
        """`owner` is the event loop that has begun it."""
        self._background, self._request, self._has_own_id, self._owner = background, request, has_own_id, owner
        self._process = os.getpid()
        self.timeout = background.settings.timeout
        #: Whether the end was confirmed without a delay.
        self.outcome = Outcome()
        # The garbage collector may close a generator that counts, while its thread holds the lock.
        self._lock = threading.RLock()
        self._used = dict.fromkeys(request["costs"], 0)
        #: Those of the last sign of life, which may not have arrived.
        self._told = dict(self._used)
        #: What has been sent, or is on its way. `None` before the end.
        self._billed: dict[str, int] | None = None
        self._is_admitted = self._refunds = self._lapses = self._has_late_costs = False
        self.is_over = False
        #: As the region knows it. After a lost answer, that may be later than the application, or never.
        self._charged: Later[Permit | None] = Later()
        self._undecided: Undecided | None = None
        #: Done when the end has its answer, or will get none. It says whether the estimate is left open.
        self._ended: Later[bool] = Later()

    def admit(self, decision: Decision, call: Call) -> None:
        self.permit, self._asked_at = Permit(decision, call.first_asked_at), call.first_asked_at
        # A caller with an id of its own may repeat a denied call, and must find that admission standing.
        needs_refund = call.maybe_charged_in and not call.reply.is_final and not self._has_own_id
        has_failed_open = decision.allowed and not decision.decided
        if has_failed_open or (needs_refund and not decision.allowed):
            self._undecided = self._background.undecided(decision, "/v1/acquire", call, has_own_id=self._has_own_id)
            self._charged = self._undecided.admitted
        else:
            self._charged.set(self.permit if decision.allowed else None)
        if not decision.allowed:
            self.is_over = self._refunds = True
            self.outcome.tell(True)
            return self._charged.then(lambda permit: self._end() if permit else None)
        self._background.calls[self.close] = self._owner
        with self._lock:
            self._is_admitted, is_over = True, self.is_over
        if is_over:
            self._end()
        else:
            self._charged.then(self._keep_alive)

    def used(self) -> Costs:
        with self._lock:
            return dict(self._used)

    def count(self, costs: Costs, *, adds: bool) -> None:
        if not self.permit.decision.allowed:
            raise ValueError("the call is denied; look at decision.allowed before doing its work")
        with self._lock:
            self._used.update({name: self._total(name, cost, adds) for name, cost in costs.items()})
            if self._billed is None or self._refunds or self._has_late_costs or self._used == self._billed:
                return
            self._has_late_costs = True
            self._background.calls[self.close] = self._owner
        self._background.scheduler.after(LATE_DELAY, self._report_after_the_end)

    def finish(self, *, refunds: bool, lapses: bool = False) -> bool:
        """Returns whether it was still open. The garbage collector may call it.

        If it `lapses`, its costs are only those that are known, and its estimate is not settled unless more come.
        """
        with self._lock:
            if self.is_over:
                return False
            self._refunds, self._lapses, self.is_over, is_admitted = refunds, lapses, True, self._is_admitted
        if is_admitted:
            self._background.scheduler.after(0, self._end)
        return True

    def abandon(self) -> None:
        """A forked process drops only its copy."""
        if os.getpid() == self._process and self.finish(refunds=False):
            LOG.warning("The call %r was dropped before its end, and is settled now. Call `end`", self._request["id"])

    def close(self) -> None:
        """The client closes, so all that the call owes goes to the outbox now."""
        self.finish(refunds=False)
        self._end()
        self._report_after_the_end()

    def _total(self, name: str, cost: int, adds: bool) -> int:
        if name not in self._used:
            raise ValueError(f"the estimate has no cost {name!r}; give it to `begin` in costs, even if as 0")
        before = self._used[name] if adds else 0
        if not isinstance(cost, int) or isinstance(cost, bool) or not 0 <= cost <= COST_MAX - before:
            raise ValueError(f"the cost {name!r} is {cost!r}; give a whole number from 0, up to {COST_MAX} in all")
        return before + cost

    def _keep_alive(self, permit: Permit | None) -> None:
        if not permit:
            return
        self._background.renewals.keep(permit)
        if open_ms := permit.decision.answer.get("open_ms"):
            self._tell_later(permit.decision, self._told, self._asked_at + open_ms / 3000)

    def _tell_later(self, decision: Decision, known: Costs, due_at: float) -> None:
        """The region has confirmed the costs `known`, and needs a sign of life by `due_at` even without new ones."""
        if not self.is_over:
            self._confirmed = decision, known, due_at
            # Most calls end long before the timer, which must not keep them in memory.
            self._background.scheduler.after(PROGRESS_INTERVAL, partial(Tally._look, weakref.ref(self)))

    @staticmethod
    def _look(reference: weakref.ref["Tally"]) -> None:
        if not (tally := reference()) or tally.is_over:
            return
        decision, known, due_at = tally._confirmed
        if tally.used() == known and time.monotonic() + PROGRESS_INTERVAL < due_at:
            return tally._tell_later(decision, known, due_at)
        tally._background.scheduler.run(("progress", decision.url), partial(tally._tell, decision))

    def _tell(self, decision: Decision) -> None:
        with self._lock:
            if self.is_over:
                return
            costs = self._told = dict(self._used)
        sender, asked_at = self._background.sender, time.monotonic()
        reply = sender.post(sender.regions.only(decision.url), "/v1/progress", protocol.progress(decision, costs))
        if reply.status != HTTPStatus.OK:
            self._tell_later(decision, costs, asked_at)
        elif open_ms := reply.body.get("open_ms"):
            self._tell_later(decision, costs, asked_at + open_ms / 3000)

    def _end(self) -> None:
        with self._lock:
            if self._billed is not None:
                return
            costs = self._billed = dict(self._used)
        true = None if self._refunds else costs
        correction = Correction(self._background.outbox, true, checked_at=self._asked_at, told=self._told)
        correction.outcome.add_done_callback(self._release)
        ended = self._ended
        correction.done.then(lambda _: ended.set(correction.is_left_open))
        if self._undecided:
            self._undecided.correct(correction)
        elif self._lapses:
            correction.leave_open(self.permit.decision)
        else:
            correction.send(self.permit.decision)
        self._leave()

    def _release(self, settled: Future[bool]) -> None:
        """After the first attempt to settle, so that whoever gets the permit also finds the refund."""
        tell = partial(self.outcome.tell, not settled.exception() and settled.result())
        if not self._charged.is_set:
            tell()
        self._charged.then(lambda permit: self._background.release(permit, tell))

    def _report_after_the_end(self) -> None:
        """A lower cost is a refund, which must not overtake the settlement."""
        ended = self._ended
        ended.then(lambda _: self._bill_late_costs(ended))

    def _bill_late_costs(self, ended: Later[bool]) -> None:
        with self._lock:
            is_outdated = ended is not self._ended
            if settles := not is_outdated and ended.value and self._has_late_costs:
                told, self._billed, self._has_late_costs = self._billed, dict(self._used), False
                correction = Correction(self._background.outbox, self._billed, checked_at=self._asked_at, told=told)
                settled = self._ended = Later[bool]()
        if is_outdated:
            self._report_after_the_end()
        elif settles:
            correction.done.then(lambda _: settled.set(False))
            correction.send(self.permit.decision)
            self._leave()
        else:
            self._report_late_costs()

    def _report_late_costs(self) -> None:
        with self._lock:
            if not self._has_late_costs or self._billed is None:
                return
            late = {name: cost - self._billed[name] for name, cost in self._used.items()}
            self._billed, self._has_late_costs = dict(self._used), False
        if any(late.values()):
            request, permit = self._request, self._charged.value if self._charged.is_set else None
            body = protocol.report(request["domain"], request["attributes"], 0, late, None)
            url, may_repeat = (permit.decision.url, protocol.remembers_ids(permit.decision)) if permit else ("", True)
            options: Json = {"happened_at": self._asked_at, "may_be_summed": True, "may_repeat": may_repeat}
            entry = Entry("the late costs", "/v1/report", body, request, url, **options)
            self._background.outbox.send(entry, lambda: None)
        self._leave()

    def _leave(self) -> None:
        """The outbox has all that the call owes, unless more costs have come."""
        with self._lock:
            if not self._has_late_costs:
                self._background.calls.pop(self.close, None)
