"""The blocking client."""

import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent import futures
from contextlib import contextmanager
from typing import Self

from . import protocol
from .corrections import Correction
from .protocol import Attributes, Costs, Decision, Json, OnFailure, Permit, Receipt, Reply
from .regions import Attempt, Call, Regions
from .sync_http import Connections
from .turns import Lines, Turn

#: How often a thread in a line looks at its `cancel`: it cannot block on two things.
CANCEL_INTERVAL = 0.1


class Client:
    """Calls one region, or the first of a list that works. Threads may share it.

    `on_failure` decides if Quorate gives no decision within `timeout` seconds, retries included. `receipt` says which
    admissions get one; those without take less of the region's memory.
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
        self._http = Connections()
        self._lines = Lines()

    def check(self, domain: str, attributes: Attributes, *, cost: int = 1, costs: Costs | None = None) -> Decision:
        """Charges all matching limits, or none."""
        request = protocol.charge(domain, attributes, cost, costs)
        return self._charge("/v1/check", request)

    def wait(
        self,
        domain: str,
        attributes: Attributes,
        *,
        within: float,
        cost: int = 1,
        costs: Costs | None = None,
        cancel: threading.Event | None = None,
    ) -> Decision:
        """Like `check`, but waits up to `within` seconds for its turn. If it gives up, it returns the last denial.

        Once `cancel` is set, it raises `concurrent.futures.CancelledError` instead of asking again.
        """
        turn, cancel = Turn(protocol.charge(domain, attributes, cost, costs), within), cancel or threading.Event()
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
                _sleep(turn.pause(), cancel)
                self._ask(turn)
        return turn.decision

    def settle(self, decision: Decision, costs: Costs) -> bool:
        """Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat."""
        return self._correct(decision, *protocol.settlement(decision, costs))

    def refund(self, decision: Decision) -> bool:
        """Like `settle`, but gives back all that was charged."""
        call = protocol.refund(decision)
        return call is not None and self._correct(decision, *call)

    @contextmanager
    def hold(
        self, domain: str, attributes: Attributes, *, cost: int = 1, costs: Costs | None = None
    ) -> Iterator[Permit]:
        """Like `check`, and also takes permits, which it renews until the block ends."""
        request, asked_at = protocol.charge(domain, attributes, cost, costs), time.monotonic()
        permit = Permit(self._charge("/v1/acquire", request), asked_at)
        if not permit.handle:
            yield permit
            return
        done = threading.Event()
        threading.Thread(target=self._renew, args=(permit, done), daemon=True).start()
        try:
            yield permit
        finally:
            done.set()
            permit.released()
            self._post_handle("/v1/release", permit)

    def close(self) -> None:
        self._http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _ask(self, turn: Turn) -> None:
        call = turn.next_call(self._regions)
        turn.note(call, self._charge("/v1/check", turn.request, call))

    def _renew(self, permit: Permit, done: threading.Event) -> None:
        while not done.wait(permit.renew_in()) and permit.held:
            asked_at = time.monotonic()
            permit.renewed(self._post_handle("/v1/renew", permit), asked_at)

    def _post_handle(self, path: str, permit: Permit) -> Reply:
        return self._post(self._regions.only(permit.decision.url), path, {"lease": permit.handle})

    def _correct(self, decision: Decision, path: str, body: Json) -> bool:
        correction = Correction(decision, body)
        if (result := correction.earlier_result()) is not None:
            return result
        call = self._regions.only(decision.url, may_repeat=correction.may_repeat)
        reply = self._post(call, path, body)
        return correction.result(reply, may_have_counted=call.maybe_charged_in is not None)

    def _charge(self, path: str, request: Json, call: Call | None = None) -> Decision:
        for probe in self._regions.due_probes():
            threading.Thread(target=self._send, args=(probe, "/v1/check", protocol.probe(request)), daemon=True).start()
        reply = self._post(call or self._regions.anywhere(), path + self._settings.query, request)
        return self._settings.decision(request, reply)

    def _post(self, call: Call, path: str, body: Json) -> Reply:
        content = protocol.encode(body)
        for attempt in call.attempts():
            if attempt.pause:
                time.sleep(attempt.pause)
            call.note(attempt.region, self._send(attempt, path, content))
        return call.outcome()

    def _send(self, attempt: Attempt, path: str, content: bytes) -> Reply:
        reply = self._http.post(attempt, path, content)
        self._regions.note(attempt.region, reply)
        return reply


def _sleep(seconds: float, cancel: threading.Event) -> None:
    if cancel.wait(seconds):
        raise futures.CancelledError
