"""The client for asyncio."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Self

import httpx

from . import protocol
from .protocol import Costs, Decision, Json, OnFailure, Permit


class AsyncClient:
    """Like `Client`, for one event loop."""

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
        self._http = httpx.AsyncClient(**protocol.http_options(url, token, tls))
        self._keepers: set[asyncio.Task[None]] = set()

    async def check(
        self, domain: str, attributes: Mapping[str, str], *, cost: int = 1, costs: Costs | None = None
    ) -> Decision:
        """Charges all matching limits, or none."""
        request = protocol.charge(domain, attributes, cost, costs)
        return self._settings.decision(request, await self._post("/v1/check", request))

    async def settle(self, decision: Decision, costs: Costs) -> bool:
        """Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat."""
        return protocol.is_settled(await self._post(*protocol.settlement(decision, costs)))

    @asynccontextmanager
    async def hold(
        self, domain: str, attributes: Mapping[str, str], *, cost: int = 1, costs: Costs | None = None
    ) -> AsyncIterator[Permit]:
        """Like `check`, and also takes permits, which it renews until the block ends or is cancelled."""
        # Tasks of their own acquire and release, so that a cancellation at any point leaks nothing.
        acquired = asyncio.create_task(self._acquire(protocol.charge(domain, attributes, cost, costs)))
        done = asyncio.Event()
        keeper = asyncio.create_task(self._keep(acquired, done))
        self._keepers.add(keeper)
        keeper.add_done_callback(self._keepers.discard)
        try:
            yield await asyncio.shield(acquired)
        finally:
            done.set()
            await asyncio.shield(keeper)

    async def close(self) -> None:
        await self._http.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _acquire(self, request: Json) -> Permit:
        asked_at = time.monotonic()
        return Permit(self._settings.decision(request, await self._post("/v1/acquire", request)), asked_at)

    async def _keep(self, acquired: asyncio.Task[Permit], done: asyncio.Event) -> None:
        await asyncio.wait([acquired])
        if acquired.exception() or not (permit := acquired.result()).handle:
            return
        while permit.held and not done.is_set():
            try:
                await asyncio.wait_for(done.wait(), permit.renew_in())
            except TimeoutError:
                asked_at = time.monotonic()
                permit.renewed(await self._post("/v1/renew", {"lease": permit.handle}), asked_at)
        await done.wait()
        permit.released()
        await self._post("/v1/release", {"lease": permit.handle})

    async def _post(self, path: str, body: Json) -> httpx.Response:
        content, response, cause = protocol.encode(body), None, None
        for pause, timeout in self._settings.attempts():
            await asyncio.sleep(pause)
            try:
                response = await self._http.post(path, content=content, timeout=timeout)
                if protocol.is_final(response):
                    break
            except httpx.TransportError as error:
                cause = error
        return response or protocol.unanswered(cause)
