"""All that a client sends without making its caller wait for it, and the end of that at `close` or at exit.

It runs on threads for both clients, so it outlasts a cancelled task and an event loop.
"""

import atexit
import math
import os
import time
import weakref
from collections.abc import Callable, Iterable
from http import HTTPStatus

from .corrections import Correction
from .outbox import Outbox
from .outbox_entry import Entry
from .outcome import Outcome
from .protocol import Costs, Decision, Json, Permit, Reply, Settings
from .regions import Call, Regions
from .renewals import Renewals
from .scheduler import Scheduler
from .sender import Sender
from .undecided import UNDECIDED, Undecided

#: The most seconds that closing takes. Kubernetes kills a process after 30.
CLOSE_MAX = 20.0
#: The seconds between two looks at whether all is sent.
CLOSE_POLL = 0.005


class Background:
    def __init__(self, settings: Settings, regions: Regions) -> None:
        self.settings, self.sender = settings, Sender(regions)
        self.begin_anew()
        _ALL.add(self)

    def begin_anew(self) -> None:
        """A forked process has none of its parent's threads, and must not send what the parent owes."""
        self.scheduler = Scheduler()
        self.renewals = Renewals(self.sender, self.scheduler)
        self.outbox = Outbox(self.sender, self.scheduler, self.settings.timeout, owner=self)
        #: For each metered call that has more to send: what makes it do so now, and the event loop that has begun it.
        self.calls: dict[Callable[[], None], object] = {}

    @property
    def is_idle(self) -> bool:
        return not self.calls and self.outbox.is_empty

    def report(self, request: Json, *, has_own_id: bool) -> Outcome:
        def note(reply: Reply | None) -> None:
            if reply and reply.status == HTTPStatus.OK and not reply.body.get("limits"):
                self.settings.unmatched.note(request)
            outcome.note(reply)

        outcome, entry = Outcome(), Entry("the report", "/v1/report", request, request, may_be_summed=not has_own_id)
        self.outbox.send(entry, outcome.delay).done.then(note)
        return outcome

    def correct(self, decision: Decision, costs: Costs | None) -> Outcome:
        """Settles, or without `costs` refunds."""
        if not decision.allowed:
            raise ValueError("a denied request has charged nothing; settle only allowed ones")
        if undecided := decision.notes.get(UNDECIDED):
            undecided.correct(correction := Correction(undecided.outbox, costs))
        else:
            (correction := Correction(self.outbox, costs)).send(decision)
        return correction.outcome

    def undecided(self, decision: Decision, path: str, call: Call, *, has_own_id: bool) -> Undecided:
        return Undecided(self.outbox, self.settings, decision, path, call, has_own_id=has_own_id)

    def bill_later(self, decision: Decision, path: str, call: Call, *, has_own_id: bool) -> None:
        """For a check or `hold` that has failed open. Nobody renews the permits of its replay, so they go at once."""
        undecided = decision.notes[UNDECIDED] = self.undecided(decision, path, call, has_own_id=has_own_id)
        undecided.admitted.then(lambda permit: self.release(permit, lambda: None))

    def release(self, permit: Permit | None, then: Callable[[], object]) -> None:
        """Calls `then` after the first attempt. A permit expires by itself, so giving up needs no warning."""
        if not permit or not permit.has_permits:
            then()
            return
        decision, life = permit.decision, max(permit.seconds_left, self.settings.timeout)
        permit.released()
        entry = Entry("", "/v1/release", {"lease": permit.handle}, decision.request, decision.url, life)
        self.outbox.send(entry, then).done.then(lambda _: then())

    def close(self, is_ours: Callable[[object], bool] = lambda owner: True) -> None:
        """Ends the metered calls whose owner `is_ours`, and blocks until the outbox is empty or given up."""
        _close([self], is_ours)

    def give_up(self) -> None:
        """The process ends now. It ends every metered call, and warns of all that is not confirmed."""
        for close in self.calls.copy():
            close()
        self.outbox.give_up()


_ALL: weakref.WeakSet[Background] = weakref.WeakSet()


def _close(clients: Iterable[Background], is_ours: Callable[[object], bool]) -> None:
    """A client gives up once Quorate has answered nothing for its `timeout`."""
    began_at = time.monotonic()
    closing = {client: [call for call, owner in client.calls.copy().items() if is_ours(owner)] for client in clients}
    outboxes = [client.outbox for client in closing]
    try:
        for outbox in outboxes:
            outbox.attempts_end_at = began_at + CLOSE_MAX
        for close in [call for calls in closing.values() for call in calls]:
            close()
        while closing:
            for client, calls in closing.copy().items():
                silent_since = max(began_at, client.outbox.answered_at)
                # Another thread may be handing a call's end to the outbox.
                if not any(call in client.calls for call in calls) and client.outbox.is_empty:
                    del closing[client]
                elif time.monotonic() < min(silent_since + client.settings.timeout, began_at + CLOSE_MAX):
                    client.outbox.retry_now()
                else:
                    client.outbox.give_up()
                    del closing[client]
            time.sleep(CLOSE_POLL if closing else 0)
    finally:
        for outbox in outboxes:
            outbox.attempts_end_at = math.inf
        # An interrupt must not lose the rest in silence.
        for client in closing:
            client.outbox.give_up()


def _begin_anew() -> None:
    for client in _ALL:
        client.begin_anew()


atexit.register(lambda: _close(_ALL, lambda owner: True))
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_begin_anew)
