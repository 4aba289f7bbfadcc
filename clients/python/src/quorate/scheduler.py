"""The threads on which a client works in the background. They begin when there is work, and end when there is none."""

import heapq
import itertools
import threading
import time
from collections.abc import Callable, Hashable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import TypeVar

from .protocol import LOG

#: How many jobs of one pool run at once.
THREADS_MAX = 32
#: The seconds after which a thread without work ends.
IDLE_SECONDS = 5.0

T = TypeVar("T")
Job = Callable[[], object]
#: When it is due, and a number that keeps the order of equal times.
Timer = tuple[float, int, Job]


class Scheduler:
    """One thread keeps all timers. Jobs that block run in pools, so that a slow kind holds up no other."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._new = SimpleQueue[Timer]()
        self._numbers = itertools.count()
        self._is_running = False
        self._pools: dict[Hashable, _Pool] = {}

    def after(self, seconds: float, job: Job) -> None:
        """For a job that never blocks. The garbage collector may call this, in any thread and at any point."""
        self._new.put((time.monotonic() + seconds, next(self._numbers), job))
        with self._lock:
            was_running, self._is_running = self._is_running, True
        if not was_running and not _start(self._keep_time):
            self._is_running = False

    def run(self, pool: Hashable, job: Job) -> None:
        """For a job that blocks."""
        (self._pools.get(pool) or self._pools.setdefault(pool, _Pool())).run(job)

    def _keep_time(self) -> None:
        timers: list[Timer] = []
        while True:
            while timers and timers[0][0] <= time.monotonic():
                do(heapq.heappop(timers)[2])
            try:
                seconds = max(timers[0][0] - time.monotonic(), 0) if timers else IDLE_SECONDS
                heapq.heappush(timers, self._new.get(timeout=seconds))
            except Empty:
                with self._lock:
                    if not timers and self._new.empty():
                        self._is_running = False
                        return


class _Pool:
    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._jobs = SimpleQueue[Job]()
        self._threads = self._unfinished = 0

    def run(self, job: Job) -> None:
        with self._lock:
            self._jobs.put(job)
            self._unfinished += 1
            if self._threads >= min(self._unfinished, THREADS_MAX):
                return
            self._threads += 1
        if not _start(self._work):
            self._work(idle_seconds=0)

    def _work(self, idle_seconds: float = IDLE_SECONDS) -> None:
        while True:
            try:
                do(self._jobs.get(timeout=idle_seconds))
            except Empty:
                with self._lock:
                    if self._jobs.empty():
                        self._threads -= 1
                        return
            else:
                with self._lock:
                    self._unfinished -= 1


def _start(work: Job) -> bool:
    """False if the process has too many threads. Python 3.12 also starts none while it exits."""
    with suppress(RuntimeError):
        threading.Thread(target=work, name="quorate", daemon=True).start()
        return True
    return False


def do(job: Callable[[], T]) -> T | None:
    """A job that fails must not take the others of its thread with it."""
    try:
        return job()
    except Exception:
        LOG.exception("A job of Quorate's client has failed in the background")
        return None
