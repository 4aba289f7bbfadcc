"""Merges the attempts that one turn of an event loop makes."""

import asyncio
import time
from collections.abc import Awaitable
from dataclasses import dataclass
from functools import partial

from . import batches
from .aio_http import Connections
from .batches import Batch
from .crowd import LOSS_MAX
from .protocol import Reply
from .regions import Attempt

#: So many travel in two batches if nothing is on its way. The region then decides one while the loop reads the other.
HALVED_FROM = 24


@dataclass(slots=True)
class _Item:
    attempt: Attempt
    content: bytes
    reply: asyncio.Future[Reply]


class Batcher:
    """A batch has a task of its own, so that a caller who is cancelled takes no other with it."""

    def __init__(self, http: Connections) -> None:
        self._http = http
        #: The attempts of this turn, by loop and path.
        self._queues: dict[tuple[asyncio.AbstractEventLoop, str], list[_Item]] = {}
        #: A loop holds its tasks only weakly.
        self._tasks: set[asyncio.Task[Reply]] = set()
        self._has_merged = False

    @property
    def expects_company(self) -> bool:
        """If not, an attempt need not wait for the end of its turn."""
        return self._has_merged or self._http.is_busy

    def send(self, attempt: Attempt, path: str, content: bytes) -> Awaitable[Reply]:
        """Await it at once."""
        loop = asyncio.get_running_loop()
        item = _Item(attempt, content, loop.create_future())
        if queue := self._queues.get((loop, path)):
            queue.append(item)
            return item.reply
        return self._lead(item, path)

    async def _lead(self, item: _Item, path: str) -> Reply:
        """The first attempt of a turn waits for its end, and then sends them all."""
        key, attempt = (item.reply.get_loop(), path), item.attempt
        queue, asked_at = self._queues.setdefault(key, [item]), time.monotonic()
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            self._start(queue[1:], path, asked_at)
            raise
        finally:
            del self._queues[key]
        self._has_merged = len(queue) > 1
        if time.monotonic() - asked_at > attempt.timeout * LOSS_MAX:
            self._http.note_stall()
        if len(queue) == 1:
            return await self._http.send(attempt, "POST", path, item.content, asked_at=asked_at)
        self._start(queue, path, asked_at)
        return await item.reply

    def _start(self, items: list[_Item], path: str, asked_at: float) -> None:
        items = [item for item in items if not item.reply.cancelled()]
        is_halved = len(items) >= HALVED_FROM and not self._http.is_busy
        for batch in batches.of(items, (len(items) + 1) // 2 if is_halved else len(items)):
            request = batch.request(path)
            sending = self._http.send(batch.attempt, "POST", *request, asked_at=asked_at, is_full_batch=batch.is_full)
            self._tasks.add(task := asyncio.create_task(sending))
            task.add_done_callback(partial(self._answer, batch))

    def _answer(self, batch: Batch[_Item], task: asyncio.Task[Reply]) -> None:
        self._tasks.discard(task)
        url = batch.attempt.region.url
        if task.cancelled():
            whole = Reply.missing(url, ConnectionError("its batch was cancelled"), was_sent=True)
        elif error := task.exception():
            for item in batch.items:
                if not item.reply.done():
                    item.reply.set_exception(error)
            return
        else:
            whole = task.result()
        for item, reply in zip(batch.items, batch.replies(whole), strict=True):
            if not item.reply.done():
                item.reply.set_result(reply)
