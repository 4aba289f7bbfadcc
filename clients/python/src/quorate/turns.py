"""When a call that waits its turn asks again. Nothing here sends anything or sleeps."""

import json
import math
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager

from .protocol import Decision, Json, lacks_store
from .regions import Call, Regions

WITHIN_MAX = 24 * 60 * 60
PAUSE_MIN = 0.01
PAUSE_AFTER_FAILURE = 1.0
#: A pause grows by up to this part, so that processes with the same retry time do not ask at once.
JITTER = 0.05
JITTER_MAX = 1.0
#: How long a call that may have been charged goes on. A region repeats an admission for only 60 s.
DOUBT_MAX = 45.0


class Turn:
    """One waiting call. All its attempts have the same id."""

    def __init__(self, request: Json, within: float) -> None:
        if not 0 <= within <= WITHIN_MAX:
            raise ValueError(f"within is {within!r}; give the seconds to wait, from 0 to {WITHIN_MAX}")
        self.request = request
        self._deadline = time.monotonic() + within
        self._due_at = math.inf
        self._maybe_charged_in: str | None = None
        self._doubt_ends_at = math.inf

    def next_call(self, regions: Regions) -> Call:
        return regions.only(self._maybe_charged_in) if self._maybe_charged_in else regions.anywhere()

    def note(self, call: Call, decision: Decision) -> None:
        now = time.monotonic()
        if call.reply.is_final and not lacks_store(decision.answer):
            self._maybe_charged_in, self._doubt_ends_at = None, math.inf
        elif call.maybe_charged_in and not self._maybe_charged_in:
            self._maybe_charged_in, self._doubt_ends_at = call.maybe_charged_in, now + DOUBT_MAX
        self._due_at = now + _retry_time(decision)

    @property
    def goes_on(self) -> bool:
        return max(self._due_at - time.monotonic(), 0) < self.time_left()

    def time_left(self) -> float:
        return max(min(self._deadline, self._doubt_ends_at) - time.monotonic(), 0)

    def pause(self) -> float:
        pause = max(self._due_at - time.monotonic(), 0)
        return min(pause + random.uniform(0, min(pause * JITTER, JITTER_MAX)), self.time_left())


def _retry_time(decision: Decision) -> float:
    """Infinite if there is nothing to wait for."""
    if decision.allowed:
        return math.inf
    if decision.status != 429:
        return PAUSE_AFTER_FAILURE
    times = [limit.get("retry_after_ms") for limit in decision.limits if not limit["allowed"]]
    seconds = max((math.inf if ms is None else ms / 1000 for ms in times), default=math.inf)
    return max(seconds, PAUSE_MIN)


class Lines:
    """Denied calls with the same domain and attributes stand in a line, and only the first asks again."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lines: dict[str, list[Future[None]]] = {}

    @contextmanager
    def join(self, request: Json) -> Iterator[Future[None]]:
        """The future is done once the call is the first."""
        key = json.dumps([request["domain"], request["attributes"]], sort_keys=True)
        place: Future[None] = Future()
        with self._lock:
            self._lines.setdefault(key, []).append(place)
            self._advance(key)
        try:
            yield place
        finally:
            with self._lock:
                self._lines[key].remove(place)
                self._advance(key)

    def _advance(self, key: str) -> None:
        line = self._lines[key]
        if not line:
            del self._lines[key]
        elif not line[0].done():
            line[0].set_result(None)
