"""Bills a request for which Quorate has given no decision, once.

- If it cannot have been charged, it is reported. The report of an estimate has no named costs until it is settled.
- If it may have been, or its caller may repeat its id, it is replayed for as long as the region remembers ids. A replay
  that is denied, or was never sent, becomes a report.
- If the doubt outlasts the id, it goes to the customer. An estimate lapses, and its settlement reports the true costs.
"""

import hashlib
import time
from functools import partial
from http import HTTPStatus

from . import protocol
from .corrections import Correction
from .later import Later
from .outbox import Outbox
from .outbox_entry import Entry, has_refund, is_free
from .protocol import LOG, Decision, Json, Permit, Reply, Settings
from .regions import DOUBT_MAX, Call

#: The note of a decision that has its `Undecided`.
UNDECIDED = "undecided"
#: A repeated id is denied for these reasons even if its request was charged.
DENY_REPEATS = ("paused", "suspended", "store_unavailable")
#: A caller may repeat its id for 60 s. Until then, a report could count beside that repeat.
OWN_ID_LIFE = 65.0
MAYBE_CHARGED = "no answer came, so it may have been charged. It is due only if it was not"


class Undecided:
    def __init__(
        self, outbox: Outbox, settings: Settings, decision: Decision, path: str, call: Call, *, has_own_id: bool
    ) -> None:
        self.outbox, self._settings, self._decision, self._has_own_id = outbox, settings, decision, has_own_id
        self._request, self._asked_at = decision.request, call.first_asked_at
        #: What is billed without a settlement.
        self._billed = protocol.without_estimate(self._request)
        #: Gets the admission of the replay. It gets `None` once there will be none.
        self.admitted: Later[Permit | None] = Later()
        self._replay: Entry | None = None
        self._report: Entry | None = None
        if is_free(self._request) or not (call.maybe_charged_in or has_own_id):
            self._keep_report()
            self.admitted.set(None)
            return
        url = call.maybe_charged_in or ""
        life = self._asked_at + (DOUBT_MAX if url else OWN_ID_LIFE) - time.monotonic()
        path += settings.query
        replay = Entry("", path, self._request, self._request, url, life, is_replay=True, is_in_doubt=bool(url))
        self._replay = outbox.keep(replay)
        self._replay.done.then(partial(self._note_replay, self._replay))

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        """A decision can be copied and pickled. The copy has `None` in this place."""
        return type(None), ()

    def correct(self, correction: Correction) -> None:
        report = protocol.difference(self._request, self._billed, correction.costs)
        # A mistake must raise now, and not in the background.
        protocol.ENCODER.encode(report)
        if not correction.is_first(self._decision):
            return
        self.admitted.then(lambda _: self._correct(correction, report))
        if self._replay:
            self.outbox.hurry(self._replay, correction.outcome.delay)

    def _note_replay(self, replay: Entry, reply: Reply | None) -> None:
        request, permit = self._request, None
        if reply and reply.status == HTTPStatus.OK and "allowed" in reply.body:
            permit = Permit(self._settings.decision(request, reply), time.monotonic())
        elif reply and reply.status == HTTPStatus.CONFLICT:
            # It was charged, and this answer has no receipt. An estimate is left to lapse.
            if "estimate" not in request:
                permit = Permit(Decision(True, HTTPStatus.OK, True, request=request, url=reply.url), 0)
        elif not replay.is_in_doubt or (reply and _shows_no_charge(reply)):
            self._keep_report()
        elif "estimate" in request:
            LOG.warning("No answer has come to the call %r, so any estimate of it is left to lapse", request["id"])
        else:
            self.outbox.warn(self._entry("the request", self._billed, replay.url), MAYBE_CHARGED)
        self.admitted.set(permit)

    def _keep_report(self) -> None:
        if self._decision.allowed and not is_free(self._billed):
            # The request's own id is for the report of its settlement.
            body = {**self._billed, "id": hashlib.sha256(ascii(self._request["id"]).encode()).hexdigest()[:32]}
            self._report = self.outbox.keep(self._entry("the request", body))

    def _correct(self, correction: Correction, difference: Json) -> None:
        if permit := self.admitted.value:
            return correction.send(permit.decision)
        if not (report := self._report):
            return self._send_difference(correction, difference, None)
        if self.outbox.amend(report, difference):
            return correction.join(report)
        report.done.then(partial(self._send_difference, correction, difference))
        self.outbox.hurry(report, correction.outcome.delay)

    def _send_difference(self, correction: Correction, difference: Json, billed: Reply | None) -> None:
        """`billed` is the answer to the request's report. A refund must follow that, to the same region."""
        url = billed.url if billed and billed.status == HTTPStatus.OK else ""
        entry = self._entry(correction.what, difference, url)
        if is_free(difference):
            correction.end(Reply(url, HTTPStatus.OK, "there is no difference"))
        elif has_refund(difference) and not url:
            self.outbox.warn(entry, "its request is not confirmed either. It is due only if that was charged")
            correction.end(None)
        else:
            correction.report(entry)

    def _entry(self, what: str, body: Json, url: str = "") -> Entry:
        at, may_be_summed = self._asked_at, not self._has_own_id
        return Entry(what, "/v1/report", body, self._request, url, happened_at=at, may_be_summed=may_be_summed)


def _shows_no_charge(refusal: Reply) -> bool:
    return not any(limit.get("reason") in DENY_REPEATS for limit in refusal.body.get("limits", ()))
