"""A settlement or refund, which counts once however the region has remembered its check."""

import time
from functools import partial
from http import HTTPStatus

from . import protocol
from .later import Later
from .outbox import Outbox
from .outbox_entry import AGE_MAX, REPORT_LIFE, Entry
from .outcome import Outcome
from .protocol import Costs, Decision, Json, Reply

#: The note of a decision that has its first correction, if Quorate would not know a second one for a repeat.
FIRST = "first correction"


class Correction:
    def __init__(
        self, outbox: Outbox, costs: Costs | None, *, checked_at: float | None = None, told: Costs | None = None
    ) -> None:
        """Without `costs` it is a refund. A metered call also gives the time of its check, and its last progress."""
        self.costs = None if costs is None else dict(costs)
        self._outbox, self._told = outbox, told
        self._checked_at = time.monotonic() if checked_at is None else checked_at
        #: The notes that have it as their first.
        self._first_in: list[Json] = []
        self.outcome = Outcome()
        #: Whether it was sent only as the cost so far, so that a settlement may follow.
        self.is_left_open = False
        #: Gets the last answer, or `None` if there will be none.
        self.done: Later[Reply | None] = Later()

    def send(self, decision: Decision) -> None:
        """For a decision that Quorate has made."""
        call = protocol.refund(decision) if self.costs is None else protocol.settlement(decision, self.costs)
        if call is None:
            # A metered call then has the bill that it wants.
            self.outcome.tell(self._told is not None)
            return self.end(None)
        path, body = call
        may_repeat = "receipt" in body or protocol.remembers_ids(decision)
        life, at = AGE_MAX if "receipt" in body else REPORT_LIFE, self._checked_at
        entry = Entry(self.what, path, body, decision.request, decision.url, life, at, may_repeat=may_repeat)
        if (not may_repeat or FIRST in decision.notes) and not self.is_first(decision):
            return
        entry = self._outbox.send(entry, self.outcome.delay)
        entry.done.then(partial(self._note_answer, decision, entry))

    def leave_open(self, decision: Decision) -> None:
        """Tells the costs as a last sign of life. The estimate lapses at them. One that is not open is settled."""
        if not decision.answer.get("open_ms"):
            return self.send(decision)

        def note(reply: Reply | None) -> None:
            if reply and reply.status == HTTPStatus.OK and not reply.body.get("open_ms"):
                return self.send(decision)
            self.is_left_open = True
            self.end(reply)

        body, request, at = protocol.progress(decision, self.costs or {}), decision.request, self._checked_at
        entry = Entry("the cost so far", "/v1/progress", body, request, decision.url, AGE_MAX, at)
        self._outbox.send(entry, self.outcome.delay).done.then(note)

    def is_first(self, decision: Decision) -> bool:
        """If it is not, it ends with what is known of the first."""
        first: Correction = decision.notes.setdefault(FIRST, self)
        if first is self:
            self._first_in.append(decision.notes)
        else:
            is_same = first.costs == self.costs
            first.outcome.add_done_callback(lambda _: self.end(first._reply if is_same else None))
        return first is self

    def report(self, entry: Entry) -> None:
        """Sends the difference from what was charged."""
        if entry.may_be_summed and self._outbox.is_waiting:
            return self.join(self._outbox.keep(entry))
        self._follow(self._outbox.send(entry, self.outcome.delay))

    def join(self, total: Entry) -> None:
        """For a difference that is part of a sum. A sum that waits may have any number, so it remembers none."""
        if self._outbox.is_waiting:
            return self.end(None)
        self._follow(total)
        self._outbox.hurry(total, self.outcome.delay)

    def end(self, reply: Reply | None) -> None:
        # A refused one has not counted, so another may follow.
        for notes in self._first_in if reply and reply.status != HTTPStatus.OK else ():
            notes.pop(FIRST, None)
        self.done.set(reply)
        self.outcome.note(reply)

    @property
    def _reply(self) -> Reply | None:
        return self.done.value if self.done.is_set else None

    @property
    def what(self) -> str:
        return "the refund" if self.costs is None else "the settlement"

    def _follow(self, entry: Entry) -> None:
        entry.done.then(self.end)

    def _note_answer(self, decision: Decision, entry: Entry, reply: Reply | None) -> None:
        if reply and reply.body.get("settled") is False:
            return self._replace_forgotten(decision, entry)
        if reply and reply.body.get("remembered") is False:
            decision.notes.setdefault(FIRST, self)
        self.end(reply)

    def _replace_forgotten(self, decision: Decision, settlement: Entry) -> None:
        """A report of the difference does the same, but only if the receipt has never been settled."""
        request = decision.request
        billed: Json = request
        if "open_ms" in decision.answer and "costs" in request:
            billed = {**request, "costs": dict.fromkeys(request["costs"], 0) | dict(self._told or {})}
        body = protocol.difference(request, billed, self.costs)
        entry = Entry(self.what, "/v1/report", body, request, decision.url, happened_at=self._checked_at)
        if self._told is not None and not settlement.is_in_doubt:
            return self.report(entry)
        self._outbox.warn(entry, "its receipt is forgotten. The difference is due unless it was settled before")
        self.end(None)
