"""Sends calls on the client's threads. Those that wait for a thread together travel together."""

import threading
from collections.abc import Callable, Hashable
from functools import partial

from . import batches
from .scheduler import Scheduler, do
from .sender import Post, Sender

#: A call, and what to do once it is over.
Parcel = tuple[Post, Callable[[], object]]
#: Runs when a thread is free, so that the call's time begins only then. It gives `None` if there is nothing to send.
Pack = Callable[[], Parcel | None]


class Courier:
    def __init__(self, sender: Sender, scheduler: Scheduler) -> None:
        self._sender, self._scheduler = sender, scheduler
        self._lock = threading.Lock()
        #: By pool and path: those for which a job is waiting.
        self._queues: dict[tuple[Hashable, str], list[Pack]] = {}

    def send(self, pool: Hashable, path: str, pack: Pack) -> None:
        with self._lock:
            queue = self._queues.get((pool, path))
            if queue and len(queue) < batches.ITEMS_MAX:
                return queue.append(pack)
            queue = [pack]
            if batches.exist_for(path):
                self._queues[pool, path] = queue
        self._scheduler.run(pool, partial(self._take, pool, path, queue))

    def _take(self, pool: Hashable, path: str, queue: list[Pack]) -> None:
        with self._lock:
            if self._queues.get((pool, path)) is queue:
                del self._queues[pool, path]
        parcels = dict(filter(None, map(do, queue)))
        jobs: list[Callable[[], None]] = []
        merged = []
        for post, then in parcels.items():
            if len(parcels) > 1 and not post.is_over and batches.may_carry(post.attempt, path, post.body):
                merged.append(post)
            else:
                jobs.append(partial(self._finish, post, then))
        jobs += [partial(self._send_batch, pool, batch, parcels) for batch in batches.of(merged)]
        for job in jobs[1:]:
            self._scheduler.run(pool, job)
        if jobs:
            jobs[0]()

    def _send_batch(self, pool: Hashable, batch: batches.Batch[Post], then: dict[Post, Callable[[], object]]) -> None:
        """A call that needs another attempt goes on alone, and holds up no other."""
        self._sender.send_batch(batch)
        for post in batch.items:
            if post.is_over:
                do(then[post])
            else:
                self._scheduler.run(pool, partial(self._finish, post, then[post]))

    def _finish(self, post: Post, then: Callable[[], object]) -> None:
        self._sender.finish(post)
        then()
