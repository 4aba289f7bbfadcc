"""Sends calls on the client's threads. Those that wait for a thread together travel together."""

import threading
from collections.abc import Callable, Hashable
from functools import partial

from . import batches, wakeups
from .scheduler import Job, Scheduler, do
from .sender import Post, Sender

#: Gives a call and what to do once it is over, or `None` if there is nothing to send. It runs when a thread is free,
#: so that the call's time begins only then.
Prepare = Callable[[], tuple[Post, Job] | None]


class Courier:
    def __init__(self, sender: Sender, scheduler: Scheduler) -> None:
        self._sender, self._scheduler = sender, scheduler
        self._lock = threading.Lock()
        #: By pool and path: the last calls, while they wait for a thread and have room for more.
        self._queues: dict[tuple[Hashable, str], list[Prepare]] = {}

    def send(self, pool: Hashable, path: str, prepare: Prepare) -> None:
        with self._lock:
            queue = self._queues.get((pool, path))
            if queue and len(queue) < batches.ITEMS_MAX:
                return queue.append(prepare)
            queue = [prepare]
            if batches.exist_for(path):
                self._queues[pool, path] = queue
        self._scheduler.run(pool, partial(self._send_queue, pool, path, queue))

    def _send_queue(self, pool: Hashable, path: str, queue: list[Prepare]) -> None:
        with self._lock:
            if self._queues.get((pool, path)) is queue:
                del self._queues[pool, path]
        sequels = dict(filter(None, map(do, queue)))
        jobs: list[Job] = []
        merged = []
        for post, then in sequels.items():
            if len(sequels) > 1 and not post.is_over and batches.may_carry(post.attempt, path, post.body):
                merged.append(post)
            else:
                jobs.append(partial(self._finish, post, then))
        jobs += [partial(self._send_batch, pool, batch, sequels) for batch in batches.of(merged)]
        for job in jobs[1:]:
            self._scheduler.run(pool, job)
        if jobs:
            jobs[0]()

    def _send_batch(self, pool: Hashable, batch: batches.Batch[Post], sequels: dict[Post, Job]) -> None:
        """A call that needs another attempt goes on alone, and holds up no other."""
        do(partial(self._sender.send_batch, batch))
        with wakeups.together():
            for post in batch.items:
                if post.is_over:
                    do(sequels[post])
        for post in batch.items:
            if not post.is_over:
                self._scheduler.run(pool, partial(self._finish, post, sequels[post]))

    def _finish(self, post: Post, then: Job) -> None:
        do(partial(self._sender.finish, post))
        then()
