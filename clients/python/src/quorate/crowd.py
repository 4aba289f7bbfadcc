"""When the attempts of one event loop may begin."""

import asyncio
import math
import time

#: More attempts than this begin in batches, between which the loop reads answers. At once, all would time out.
FEW = 100
BATCH = 32
#: The part of its timeout that an attempt may lose to the crowd, and still have had a fair chance.
LOSS_MAX = 0.25


class Place:
    """One attempt's right to use a connection."""

    def __init__(self, timeout: float, asked_at: float) -> None:
        self.loss_max = timeout * LOSS_MAX
        self.asked_at = asked_at
        self.taken_at = math.inf

    @property
    def is_taken(self) -> bool:
        return self.taken_at < math.inf


class Crowd:
    def __init__(self, places: int) -> None:
        self._places_max = places
        self._places, self._batch = asyncio.Semaphore(places), asyncio.Semaphore(BATCH)
        #: Those with a place, and those in the queue.
        self._attempts = 0
        #: When the crowd last kept the loop from its sockets for long.
        self._stalled_at = -math.inf

    @property
    def places_wanted(self) -> int:
        return min(self._attempts, self._places_max)

    async def enter(self, place: Place, deadline: float) -> None:
        """Call `leave` however it ends."""
        self._attempts += 1
        if self._attempts <= FEW and not self._places.locked():
            await self._places.acquire()
        else:
            async with asyncio.timeout(deadline - time.monotonic()):
                await self._queue(place)
        place.taken_at = time.monotonic()

    def leave(self, place: Place) -> None:
        self._attempts -= 1
        if place.is_taken:
            self._places.release()

    def has_held_up(self, place: Place, *, is_whole: bool) -> bool:
        """If so, an attempt's timeout says nothing about its region. It is not whole if the call's end cut it short."""
        has_queued = place.taken_at - place.asked_at > place.loss_max
        return self._stalled_at > place.taken_at or (has_queued and not is_whole)

    def note_stall(self) -> None:
        self._stalled_at = time.monotonic()

    async def _queue(self, place: Place) -> None:
        await self._places.acquire()
        try:
            if self._attempts > FEW:
                await self._let_the_loop_turn(place)
        except BaseException:
            self._places.release()
            raise

    async def _let_the_loop_turn(self, place: Place) -> None:
        async with self._batch:
            before = time.monotonic()
            await asyncio.sleep(0)
            if time.monotonic() - before > place.loss_max:
                self.note_stall()
