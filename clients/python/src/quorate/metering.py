"""A metered call, as the application sees it."""

import weakref
from collections.abc import Iterable
from typing import Self

from . import wakeups
from .protocol import Costs, Decision
from .tally import Tally


class _Metered:
    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        # A generator that nobody starts never runs its `finally`.
        weakref.finalize(self, tally.abandon).atexit = False

    @property
    def decision(self) -> Decision:
        return self._tally.permit.decision

    @property
    def held(self) -> bool:
        """False once the call has ended, or its permits may be another's. Stop the work then."""
        return self._tally.permit.held and not self._tally.is_over

    @property
    def used(self) -> Costs:
        """The true costs so far. Each begins at 0."""
        return self._tally.used()

    def add(self, costs: Costs) -> None:
        """Adds to the true costs. It never blocks, and any thread may call it. What comes after the end is reported."""
        self._tally.count(costs, adds=True)

    def set(self, costs: Costs) -> None:
        """Like `add`, but replaces these costs, as with a provider's totals."""
        self._tally.count(costs, adds=False)


class MeteredCall(_Metered):
    """Holds an estimate and permits, and takes the true costs as they grow. `Client.begin` makes it.

    `add` and `set` take whole numbers from 0 up, for the costs that the estimate names. A denied call takes none, and
    need not be ended.

    - The client tells Quorate the costs so far, every 5 s if they have changed. If the process dies, the estimate
      lapses after the region's `receipts.ttl`, and only those costs are billed. So add only what has been used.
    - If Quorate does not answer at the end, the client keeps the settlement for 48 hours.
    - If the answer to `begin` is lost, the client asks again in the background. A call that `open` let run is billed
      its true costs, once. One that `closed` denied is refunded, unless it has your own `id`, which you may repeat.
    - A call without a receipt reports the difference from its estimate.
    - A call that is garbage-collected before its end is ended then, with a warning.
    """

    def end(self) -> bool:
        """Settles the true costs and releases the permits, once. Returns whether Quorate has confirmed the costs.

        If Quorate is away, the client goes on trying in the background.
        """
        return self._wait(refunds=False)

    def refund(self) -> bool:
        """Like `end`, but gives back all that was charged. After the end it changes nothing."""
        return self._wait(refunds=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def _wait(self, *, refunds: bool) -> bool:
        self._tally.finish(refunds=refunds)
        return self._tally.outcome.wait(self._tally.timeout)


class AsyncMeteredCall(_Metered):
    """Like `MeteredCall`, for asyncio. An end that has begun survives a cancellation."""

    async def end(self) -> bool:
        return await end_all([self], refunds=False)

    async def refund(self) -> bool:
        return await end_all([self], refunds=True)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.end()


def has_ended(call: AsyncMeteredCall) -> bool:
    return call._tally.outcome.done()


async def let_lapse(call: AsyncMeteredCall) -> bool:
    """Like `end`, for a call whose whole cost is not known. The rest of its estimate becomes `abandoned`."""
    call._tally.finish(refunds=False, lapses=True)
    return await wakeups.awaiting(call._tally.outcome)


async def end_all(calls: Iterable[AsyncMeteredCall], *, refunds: bool) -> bool:
    """Every end begins before the first `await`, at which a cancelled task may stop."""
    tallies = [call._tally for call in calls]
    for tally in tallies:
        tally.finish(refunds=refunds)
    return all([await wakeups.awaiting(tally.outcome) for tally in tallies])
