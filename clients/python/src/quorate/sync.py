"""The blocking client."""

import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent import futures
from contextlib import contextmanager
from typing import Self

from . import protocol
from .background import Background
from .metering import MeteredCall
from .protocol import Attributes, Costs, Decision, Id, Json, OnFailure, Permit, Receipt
from .regions import Call, Regions
from .tally import Tally
from .turns import Lines, Turn

#: How often a thread in a line looks at its `cancel`: it cannot block on two things.
CANCEL_INTERVAL = 0.1


class Client:
    """Calls one region, or the first of a list that works. Threads may share it.

    `on_failure` decides if Quorate gives no decision within `timeout` seconds, retries included. `receipt` says which
    admissions get one; those without take less of the region's memory.

    What Quorate has not confirmed is kept in memory, and sent when it is back: settlements, refunds, reports, and the
    requests that `open` has let pass. If the client must give one up, it logs a warning that begins with "Quorate has
    not confirmed", and has the attributes, the URL and the body.

    An attribute that is `None` is left out, so policies that match on it do not apply. If all are `None`, they count as
    empty, and share one bucket.

    A call goes to the next region only if nothing can have been charged. A region that has failed is skipped until a
    free check, which is sent every second, works again.

    If a host name has several addresses, a call can overrun `timeout` by half for each that does not respond. With many
    threads, `AsyncClient` needs less CPU for each call.
    """

    def __init__(
        self,
        url: str | Sequence[str],
        *,
        on_failure: OnFailure,
        timeout: float = 3.0,
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
        receipt: Receipt = "always",
    ) -> None:
        self._settings = protocol.Settings(on_failure, timeout, receipt)
        self._regions = Regions(url, token, tls, timeout)
        self._lines = Lines()
        self._background = Background(self._settings, self._regions)
        self._sender = self._background.sender

    def check(
        self,
        domain: str,
        attributes: Attributes,
        *,
        cost: int = 1,
        costs: Costs | None = None,
        id: Id | None = None,
        estimate: bool = False,
    ) -> Decision:
        """Charges all matching limits, or none. With an `id` of your own, you may repeat it for 60 s.

        With `estimate`, the costs are held until you `settle` them, which you can for 48 hours. Until then they are no
        bill: after the region's `receipts.ttl` they are given back.
        """
        request = protocol.charge(domain, attributes, cost, costs, id, estimate)
        return self._charge("/v1/check", request, id is not None)

    def wait(
        self,
        domain: str,
        attributes: Attributes,
        *,
        within: float,
        cost: int = 1,
        costs: Costs | None = None,
        cancel: threading.Event | None = None,
        id: Id | None = None,
    ) -> Decision:
        """Like `check`, but waits up to `within` seconds for its turn. If it gives up, it returns the last denial.

        Once `cancel` is set, it raises `concurrent.futures.CancelledError` instead of asking again.

        It gives up at once if the cost cannot fit in time, and its last attempt can overrun by the client's timeout.
        Later waits with the same domain and attributes line up behind it, and get its denial if they run out of time.
        Those of another class or tenant have other attributes, and so a line of their own. To notice a refund, it sends
        a free check every second, or every 5 s without `costs`. After a pause it waits up to a second more, at random.

        It is charged once, except that `charge: always` charges each denied attempt. An attempt in flight may be
        charged although the wait is cancelled. If Quorate does not answer, `closed` asks again every second. It stops
        45 s after an attempt that may have been charged, since Quorate recognises a retry for only a minute.
        """
        turn = Turn(protocol.charge(domain, attributes, cost, costs, id), within, has_own_id=id is not None)
        cancel = cancel or threading.Event()
        _sleep(0, cancel)
        if not self._lines.holds_up(turn):
            self._ask(turn)
        if not turn.goes_on:
            return turn.decision
        with self._lines.join(turn) as first:
            while turn.goes_on and not first.done():
                futures.wait([first], min(turn.time_left(), CANCEL_INTERVAL))
                _sleep(0, cancel)
            while turn.goes_on:
                self._sleep_until_due(turn, cancel)
                self._ask(turn)
        return turn.decision

    def begin(
        self, domain: str, attributes: Attributes, *, costs: Costs, cost: int = 1, id: Id | None = None
    ) -> MeteredCall:
        """Charges `costs` as an estimate and takes permits. The call's `end` settles and releases them."""
        request = protocol.estimate(domain, attributes, cost, costs, id)
        tally, call = Tally(self._background, request, has_own_id=id is not None), self._regions.anywhere()
        self._probe(request)
        reply = self._sender.post(call, "/v1/acquire" + self._settings.query, request)
        tally.admit(self._settings.decision(request, reply), call)
        return MeteredCall(tally)

    def report(
        self,
        domain: str,
        attributes: Attributes,
        *,
        cost: int | None = None,
        costs: Costs | None = None,
        id: Id | None = None,
    ) -> bool:
        """Charges what has been used, even if it does not fit. Returns whether Quorate has confirmed that.

        `cost` is 1 by default, but 0 with `costs`. If Quorate does not answer, the client keeps the report and sends it
        later. So never repeat one without an `id`. With one you may, for a day.
        """
        request = protocol.report(domain, attributes, cost, costs, id)
        self._probe(request)
        return self._background.report(request, has_own_id=id is not None).wait(self._settings.timeout)

    def settle(self, decision: Decision, costs: Costs) -> bool:
        """Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat.

        A cost that you leave out keeps its estimate. Without a receipt, it sends the difference as a report. If Redis
        has no room for receipts, that report is not retried, since it could count twice. Otherwise the client keeps
        what gets no answer, and sends it later.
        """
        return self._background.correct(decision, costs).wait(self._settings.timeout)

    def refund(self, decision: Decision) -> bool:
        """Like `settle`, but gives back all that was charged."""
        return self._background.correct(decision, None).wait(self._settings.timeout)

    def pause(self, domain: str, attributes: Attributes, *, seconds: float) -> bool:
        """Stops the matching buckets of policies with `pause_max`, in all regions, for at most that long.

        Returns whether Quorate has confirmed a pause. If it does not answer, or no such policy matches, the client logs
        a warning. Of two pauses the later end wins, so it is safe to repeat, and goes to the next region after any
        failure. Give only the attributes of the limit that you mean: a customer's would also match its plan.
        """
        request = protocol.pause(domain, attributes, seconds)
        self._probe(request)
        reply = self._sender.post(self._regions.anywhere(charges=False), "/v1/pause", request)
        return self._settings.is_paused(request, reply)

    @contextmanager
    def hold(
        self,
        domain: str,
        attributes: Attributes,
        *,
        cost: int = 1,
        costs: Costs | None = None,
        id: Id | None = None,
        estimate: bool = False,
    ) -> Iterator[Permit]:
        """Like `check`, and also takes permits, which it renews until the block ends."""
        request, asked_at = protocol.charge(domain, attributes, cost, costs, id, estimate), time.monotonic()
        permit = Permit(self._charge("/v1/acquire", request, id is not None), asked_at)
        self._background.renewals.keep(permit)
        try:
            yield permit
        finally:
            if permit.handle:
                permit.released()
            if permit.has_permits:
                call = self._regions.only(permit.decision.url)
                protocol.note_release(permit, self._sender.post(call, "/v1/release", {"lease": permit.handle}))

    def close(self) -> None:
        """Ends the metered calls that are still open, sends all that is kept, and closes the connections.

        It gives up once Quorate has answered nothing for `timeout`, or after 20 s. The process does the same when it
        exits, but not when a signal or `os._exit` ends it.
        """
        self._background.close()
        self._sender.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _sleep_until_due(self, turn: Turn, cancel: threading.Event) -> None:
        while (seconds := turn.look_in()) is not None:
            _sleep(seconds, cancel)
            look = self._sender.post(self._regions.only(turn.decision.url), "/v1/check", protocol.probe(turn.request))
            if turn.sees_room(look):
                return _sleep(0, cancel)
        _sleep(turn.ask_in(), cancel)

    def _ask(self, turn: Turn) -> None:
        call = turn.next_call(self._regions)
        turn.note(call, self._charge("/v1/check", turn.request, turn.has_own_id, call))
        self._lines.dismiss_behind(turn)

    def _charge(self, path: str, request: Json, has_own_id: bool, call: Call | None = None) -> Decision:
        self._probe(request)
        call = call or self._regions.anywhere()
        decision = self._settings.decision(request, self._sender.post(call, path + self._settings.query, request))
        if not decision.decided and decision.allowed:
            self._background.bill_later(decision, path, call, has_own_id=has_own_id)
        return decision

    def _probe(self, request: Json) -> None:
        for probe in self._regions.due_probes():
            content = protocol.encode(protocol.probe(request))
            threading.Thread(target=self._sender.send, args=(probe, "/v1/check", content), daemon=True).start()


def _sleep(seconds: float, cancel: threading.Event) -> None:
    if cancel.wait(seconds):
        raise futures.CancelledError
