"""The client for asyncio."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Self, TypeVar

from . import batches, protocol, wakeups
from .aio_batches import Batcher
from .aio_http import Connections
from .background import Background
from .metering import AsyncMeteredCall
from .outcome import Outcome
from .protocol import Attributes, Costs, Decision, Id, Json, OnFailure, Permit, Receipt, Reply
from .regions import Attempt, Call, Regions
from .tally import Tally
from .turns import Lines, Turn

T = TypeVar("T")


class AsyncClient:
    """Like `Client`, for asyncio. Event loops may share it.

    Checks and acquisitions that are made in the same turn of a loop travel in one request. A loop sends about half of
    `ulimit -n` requests at once at most. Calls that it cannot send in time are denied even with `open`, unless those
    that it did send got no answer either. A settlement, refund, report, pause or release that has begun is still sent
    if its task is cancelled, or its event loop ends.

    Settlements, reports and all that a metered call sends after its admission go out from a few threads of the client.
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
        self._batcher = Batcher(self._http)
        self._lines = Lines()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._background = Background(self._settings, self._regions)
        #: The tasks that `close` waits for.
        self._owed: set[asyncio.Task[Any]] = set()

    async def check(
        self,
        domain: str,
        attributes: Attributes,
        *,
        cost: int = 1,
        costs: Costs | None = None,
        id: Id | None = None,
        estimate: bool = False,
    ) -> Decision:
        """Charges all matching limits, or none. With an `id` of your own, you may repeat it for 60 s."""
        request = protocol.charge(domain, attributes, cost, costs, id, estimate)
        return await self._charge("/v1/check", request, id is not None)

    async def wait(
        self,
        domain: str,
        attributes: Attributes,
        *,
        within: float,
        cost: int = 1,
        costs: Costs | None = None,
        id: Id | None = None,
    ) -> Decision:
        """Like `check`, but waits up to `within` seconds for its turn. If it gives up, it returns the last denial."""
        turn = Turn(protocol.charge(domain, attributes, cost, costs, id), within, has_own_id=id is not None)
        if not self._lines.holds_up(turn):
            await self._ask(turn)
        if not turn.goes_on:
            return turn.decision
        with self._lines.join(turn) as first:
            await asyncio.wait([asyncio.wrap_future(first)], timeout=turn.time_left())
            while first.done() and turn.goes_on:
                await self._sleep_until_due(turn)
                await self._ask(turn)
        return turn.decision

    async def begin(
        self, domain: str, attributes: Attributes, *, costs: Costs, cost: int = 1, id: Id | None = None
    ) -> AsyncMeteredCall:
        """Charges `costs` as an estimate and takes permits. The call's `end` settles and releases them."""
        request, loop = protocol.estimate(domain, attributes, cost, costs, id), asyncio.get_running_loop()
        tally = Tally(self._background, request, has_own_id=id is not None, owner=loop)
        admitted: asyncio.Future[Tally] = loop.create_future()
        self._owe(self._meter(tally, request, admitted))
        try:
            await admitted
        except asyncio.CancelledError:
            tally.finish(refunds=False)
            raise
        return AsyncMeteredCall(tally)

    async def report(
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
        return await self._shield(_outlasting(self._background.report(request, has_own_id=id is not None)))

    async def settle(self, decision: Decision, costs: Costs) -> bool:
        """Replaces estimated costs. Returns whether Quorate has confirmed that; it is safe to repeat."""
        return await self._shield(_outlasting(self._background.correct(decision, costs)))

    async def refund(self, decision: Decision) -> bool:
        """Like `settle`, but gives back all that was charged."""
        return await self._shield(_outlasting(self._background.correct(decision, None)))

    async def pause(self, domain: str, attributes: Attributes, *, seconds: float) -> bool:
        """Stops the matching buckets of policies with `pause_max`. Returns whether Quorate has confirmed a pause."""
        return await self._shield(self._pause(protocol.pause(domain, attributes, seconds)))

    @asynccontextmanager
    async def hold(
        self,
        domain: str,
        attributes: Attributes,
        *,
        cost: int = 1,
        costs: Costs | None = None,
        id: Id | None = None,
        estimate: bool = False,
    ) -> AsyncIterator[Permit]:
        """Like `check`, and also takes permits, which it renews until the block ends or is cancelled."""
        request = protocol.charge(domain, attributes, cost, costs, id, estimate)
        # A task of its own acquires and releases, so that a cancellation at any point leaks nothing.
        acquired: asyncio.Future[Permit] = asyncio.get_running_loop().create_future()
        done = asyncio.Event()
        keeper = self._spawn(self._keep(request, id is not None, acquired, done))
        keeper.add_done_callback(lambda _: acquired.cancel())
        permit = None
        try:
            yield (permit := await acquired)
        finally:
            done.set()
            if permit and permit.handle:
                permit.released()
            if not keeper.done():
                self._owed.add(keeper)
                await asyncio.shield(keeper)

    async def close(self) -> None:
        """Ends this loop's metered calls that are still open, sends all that is kept, and disconnects."""
        loop = asyncio.get_running_loop()
        while owed := [task for task in self._owed.copy() if task.get_loop() is loop]:
            await asyncio.wait(owed)
        if not self._background.is_idle:
            await asyncio.to_thread(self._background.close, lambda owner: owner is loop or _is_closed(owner))
        self._background.sender.close()
        await self._http.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _spawn(self, work: Coroutine[None, None, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        self._owed.discard(task)

    def _owe(self, work: Coroutine[None, None, T]) -> asyncio.Task[T]:
        self._owed.add(task := self._spawn(work))
        return task

    async def _shield(self, work: Coroutine[None, None, T]) -> T:
        """Work that has begun survives its caller's cancellation."""
        return await asyncio.shield(self._owe(work))

    async def _meter(self, tally: Tally, request: Json, admitted: asyncio.Future[Tally]) -> None:
        if await _hand_over(self._admit(tally, request), admitted) and admitted.cancelled() and tally.is_over:
            await _outlasting(tally.outcome)

    async def _admit(self, tally: Tally, request: Json) -> Tally:
        call = self._regions.anywhere()
        self._probe(request)
        reply = await self._deliver(call, "/v1/acquire" + self._settings.query, request)
        tally.admit(self._settings.decision(request, reply), call)
        return tally

    async def _deliver(self, call: Call, path: str, body: Json) -> Reply:
        """Like `_post`, for a task of the client's own, which only the end of its loop cancels."""
        try:
            return await self._post(call, path, body)
        except asyncio.CancelledError:
            _outlast_the_loop()
            call.note_cancellation()
            return await self._post(call, path, body)

    async def _pause(self, request: Json) -> bool:
        self._probe(request)
        reply = await self._deliver(self._regions.anywhere(charges=False), "/v1/pause", request)
        return self._settings.is_paused(request, reply)

    async def _sleep_until_due(self, turn: Turn) -> None:
        while (seconds := turn.look_in()) is not None:
            await asyncio.sleep(seconds)
            look = await self._post(self._regions.only(turn.decision.url), "/v1/check", protocol.probe(turn.request))
            if turn.sees_room(look):
                return
        await asyncio.sleep(turn.ask_in())

    async def _ask(self, turn: Turn) -> None:
        call = turn.next_call(self._regions)
        turn.note(call, await self._charge("/v1/check", turn.request, turn.has_own_id, call))
        self._lines.dismiss_behind(turn)

    async def _keep(
        self, request: Json, has_own_id: bool, acquired: asyncio.Future[Permit], done: asyncio.Event
    ) -> None:
        permit = await _hand_over(self._acquire(request, has_own_id), acquired)
        if not permit or not permit.has_permits:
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

    async def _acquire(self, request: Json, has_own_id: bool) -> Permit:
        asked_at = time.monotonic()
        return Permit(await self._charge("/v1/acquire", request, has_own_id), asked_at)

    async def _renew(self, permit: Permit, done: asyncio.Event) -> None:
        while permit.held and not done.is_set():
            try:
                async with asyncio.timeout(permit.renew_in()):
                    await done.wait()
            except TimeoutError:
                asked_at = time.monotonic()
                permit.renewed(await self._post_handle("/v1/renew", permit), asked_at)
        await done.wait()

    async def _release(self, permit: Permit) -> None:
        permit.released()
        protocol.note_release(permit, await self._post_handle("/v1/release", permit))

    async def _post_handle(self, path: str, permit: Permit) -> Reply:
        return await self._post(self._regions.only(permit.decision.url), path, {"lease": permit.handle})

    async def _charge(self, path: str, request: Json, has_own_id: bool, call: Call | None = None) -> Decision:
        self._probe(request)
        call = call or self._regions.anywhere()
        decision = self._settings.decision(request, await self._post(call, path + self._settings.query, request))
        if not decision.decided and decision.allowed:
            self._background.bill_later(decision, path, call, has_own_id=has_own_id)
        return decision

    def _probe(self, request: Json) -> None:
        for probe in self._regions.due_probes():
            self._spawn(self._send_probe(probe, protocol.encode(protocol.probe(request))))

    async def _send_probe(self, probe: Attempt, content: bytes) -> None:
        self._regions.note(probe.region, await self._http.send(probe, "POST", "/v1/check", content))

    async def _post(self, call: Call, path: str, body: Json) -> Reply:
        content = protocol.encode(body)
        for attempt in call.attempts():
            if attempt.pause:
                await asyncio.sleep(attempt.pause)
            if self._batcher.expects_company and batches.may_carry(attempt, path, body):
                reply = await self._batcher.send(attempt, path, content)
            else:
                reply = await self._http.send(attempt, "POST", path, content)
            self._regions.note(attempt.region, reply)
            call.note(attempt.region, reply)
        return call.outcome()


def give_up(client: AsyncClient) -> None:
    """For a process that will not wait for `close`."""
    client._background.give_up()


async def _hand_over(work: Coroutine[None, None, T], awaited: asyncio.Future[T]) -> T | None:
    """Gives the result or the error to a caller in another task, unless that has left. Returns the result too."""
    try:
        result = await work
    except Exception as error:
        if not awaited.done():
            awaited.set_exception(error)
        return None
    if not awaited.done():
        awaited.set_result(result)
    return result


async def _outlasting(outcome: Outcome) -> bool:
    """For a task of the client's own, which only the end of its loop cancels."""
    try:
        return await wakeups.awaiting(outcome)
    except asyncio.CancelledError:
        _outlast_the_loop()
        return await wakeups.awaiting(outcome)


def _outlast_the_loop() -> None:
    """A loop that ends cancels all its tasks, and then waits for them. So this one has time to finish."""
    if task := asyncio.current_task():
        task.uncancel()


def _is_closed(loop: object) -> bool:
    return isinstance(loop, asyncio.AbstractEventLoop) and loop.is_closed()
