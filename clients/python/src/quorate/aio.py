"""The client for asyncio."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Self

from . import protocol
from .aio_http import Connections
from .corrections import Correction
from .protocol import Attributes, Costs, Decision, Json, OnFailure, Permit, Receipt, Reply
from .regions import Attempt, Call, Regions
from .turns import Lines, Turn


class AsyncClient:
    """Like `Client`, for asyncio. Event loops may share it."""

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
        self._tasks: set[asyncio.Task[object]] = set()

    async def check(
        self, domain: str, attributes: Attributes, *, cost: int = 1, costs: Costs | None = None
    ) -> Decision:
        """Charges all matching limits, or none."""
        request = protocol.charge(domain, attributes, cost, costs)
        return await self._charge("/v1/check", request)

    async def wait(
        self, domain: str, attributes: Attributes, *, within: float, cost: int = 1, costs: Costs | None = None
    ) -> Decision:
        """Like `check`, but waits up to `within` seconds for its turn. If it gives up, it returns the last denial."""
        turn = Turn(protocol.charge(domain, attributes, cost, costs), within)
        if not self._lines.holds_up(turn):
            await self._ask(turn)
        if not turn.goes_on:
            return turn.decision
        with self._lines.join(turn) as first:
            await asyncio.wait([asyncio.wrap_future(first)], timeout=turn.time_left())
            while first.done() and turn.goes_on:
                await asyncio.sleep(turn.pause())
                await self._ask(turn)
        return turn.decision

    async def settle(self, decision: Decision, costs: Costs) -> bool:
        """Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat."""
        return await self._correct(decision, *protocol.settlement(decision, costs))

    async def refund(self, decision: Decision) -> bool:
        """Like `settle`, but gives back all that was charged."""
        call = protocol.refund(decision)
        return call is not None and await self._correct(decision, *call)

    @asynccontextmanager
    async def hold(
        self, domain: str, attributes: Attributes, *, cost: int = 1, costs: Costs | None = None
    ) -> AsyncIterator[Permit]:
        """Like `check`, and also takes permits, which it renews until the block ends or is cancelled."""
        # Tasks of their own acquire and release, so that a cancellation at any point leaks nothing.
        acquired = asyncio.create_task(self._acquire(protocol.charge(domain, attributes, cost, costs)))
        done = asyncio.Event()
        keeper = self._spawn(self._keep(acquired, done))
        try:
            yield await asyncio.shield(acquired)
        finally:
            done.set()
            await asyncio.shield(keeper)

    async def close(self) -> None:
        await self._http.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _spawn(self, work: Coroutine[None, None, object]) -> asyncio.Task[object]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _ask(self, turn: Turn) -> None:
        call = turn.next_call(self._regions)
        turn.note(call, await self._charge("/v1/check", turn.request, call))

    async def _acquire(self, request: Json) -> Permit:
        asked_at = time.monotonic()
        return Permit(await self._charge("/v1/acquire", request), asked_at)

    async def _keep(self, acquired: asyncio.Task[Permit], done: asyncio.Event) -> None:
        await asyncio.wait([acquired])
        if acquired.exception() or not (permit := acquired.result()).handle:
            return
        try:
            await self._renew(permit, done)
            await self._release(permit)
        except asyncio.CancelledError:
            # A loop that ends cancels all its tasks, and then waits for them. The block may still be cleaning up.
            with suppress(TimeoutError):
                await asyncio.wait_for(done.wait(), self._settings.timeout)
                await self._release(permit)
            raise

    async def _renew(self, permit: Permit, done: asyncio.Event) -> None:
        while permit.held and not done.is_set():
            try:
                await asyncio.wait_for(done.wait(), permit.renew_in())
            except TimeoutError:
                asked_at = time.monotonic()
                permit.renewed(await self._post_handle("/v1/renew", permit), asked_at)
        await done.wait()

    async def _release(self, permit: Permit) -> None:
        permit.released()
        await self._post_handle("/v1/release", permit)

    async def _post_handle(self, path: str, permit: Permit) -> Reply:
        return await self._post(self._regions.only(permit.decision.url), path, {"lease": permit.handle})

    async def _correct(self, decision: Decision, path: str, body: Json) -> bool:
        correction = Correction(decision, body)
        if (result := correction.earlier_result()) is not None:
            return result
        call = self._regions.only(decision.url, may_repeat=correction.may_repeat)
        reply = await self._post(call, path, body)
        return correction.result(reply, may_have_counted=call.maybe_charged_in is not None)

    async def _charge(self, path: str, request: Json, call: Call | None = None) -> Decision:
        for probe in self._regions.due_probes():
            self._spawn(self._send(probe, "/v1/check", protocol.probe(request)))
        reply = await self._post(call or self._regions.anywhere(), path + self._settings.query, request)
        return self._settings.decision(request, reply)

    async def _post(self, call: Call, path: str, body: Json) -> Reply:
        content = protocol.encode(body)
        for attempt in call.attempts():
            if attempt.pause:
                await asyncio.sleep(attempt.pause)
            call.note(attempt.region, await self._send(attempt, path, content))
        return call.outcome()

    async def _send(self, attempt: Attempt, path: str, content: bytes) -> Reply:
        reply = await self._http.post(attempt, path, content)
        self._regions.note(attempt.region, reply)
        return reply
