"""The blocking client."""

import ssl
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Self

import httpx

from . import protocol
from .protocol import Costs, Decision, Json, OnFailure, Permit


class Client:
    """Calls one region. Threads may share it.

    `on_failure` decides if Quorate gives no decision within `timeout` seconds, retries included.
    """

    def __init__(
        self,
        url: str,
        *,
        on_failure: OnFailure,
        timeout: float = 3.0,
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._settings = protocol.Settings(on_failure, timeout)
        self._http = httpx.Client(**protocol.http_options(url, token, tls))

    def check(
        self, domain: str, attributes: Mapping[str, str], *, cost: int = 1, costs: Costs | None = None
    ) -> Decision:
        """Charges all matching limits, or none."""
        request = protocol.charge(domain, attributes, cost, costs)
        return self._settings.decision(request, self._post("/v1/check", request))

    def settle(self, decision: Decision, costs: Costs) -> bool:
        """Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat."""
        return protocol.is_settled(self._post(*protocol.settlement(decision, costs)))

    @contextmanager
    def hold(
        self, domain: str, attributes: Mapping[str, str], *, cost: int = 1, costs: Costs | None = None
    ) -> Iterator[Permit]:
        """Like `check`, and also takes permits, which it renews until the block ends."""
        request, asked_at = protocol.charge(domain, attributes, cost, costs), time.monotonic()
        permit = Permit(self._settings.decision(request, self._post("/v1/acquire", request)), asked_at)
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
            self._post("/v1/release", {"lease": permit.handle})

    def close(self) -> None:
        self._http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _renew(self, permit: Permit, done: threading.Event) -> None:
        while not done.wait(permit.renew_in()) and permit.held:
            asked_at = time.monotonic()
            permit.renewed(self._post("/v1/renew", {"lease": permit.handle}), asked_at)

    def _post(self, path: str, body: Json) -> httpx.Response:
        content, response, cause = protocol.encode(body), None, None
        for pause, timeout in self._settings.attempts():
            time.sleep(pause)
            try:
                response = self._http.post(path, content=content, timeout=timeout)
                if protocol.is_final(response):
                    break
            except httpx.TransportError as error:
                cause = error
        return response or protocol.unanswered(cause)
