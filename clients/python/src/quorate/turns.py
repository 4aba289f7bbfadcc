"""When a call that waits its turn asks again. Nothing here sends anything or sleeps."""

import json
import math
import random
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace

from .protocol import Decision, Json, Reply, lacks_store
from .regions import DOUBT_MAX, Call, Regions

WITHIN_MAX = 24 * 60 * 60
SLEEP_MIN = 0.01
SLEEP_AFTER_FAILURE = 1.0
#: A sleep grows by up to this part, so that processes with the same retry time do not ask at once.
JITTER = 0.05
JITTER_MAX = 1.0
#: A pause ends for all workers at once, with a full bucket. So their next attempts spread over these seconds.
SPREAD_AFTER_PAUSE = 1.0
#: The seconds between the free checks of a sleeping call: a settlement in any process may give tokens back.
LOOK_INTERVAL = 1.0
#: Without named costs there are no estimates, and only the rare refund gives tokens back.
PLAIN_LOOK_INTERVAL = 5.0
#: This long after its last retry time a line holds up no new calls. It serves one at a time, and might never empty.
OVERDUE = 2.0
#: A cost may fit this much before its retry time, because the answer was on its way.
EARLY_MAX = 0.25
#: The reasons of denials that a refund, a settlement or a reset can end before their retry time. A free check
#: shows that: its `remaining` is what this class and tenant may take, and 0 during a pause.
ENDS_EARLY = ("over_limit", "yielded", "paused")


class Turn:
    """One waiting call. All its attempts have the same id."""

    #: The last one, which may be that of the call ahead.
    decision: Decision

    def __init__(self, request: Json, within: float, *, has_own_id: bool = False) -> None:
        if not 0 <= within <= WITHIN_MAX:
            raise ValueError(f"within is {within!r}; give the seconds to wait, from 0 to {WITHIN_MAX}")
        self.request, self.has_own_id = request, has_own_id
        self._deadline = time.monotonic() + within
        self._due_at = math.inf
        #: The last retry time of a 429 to this call, or to one that has left the line before it.
        self._fits_at = -math.inf
        self._maybe_charged_in: str | None = None
        self._doubt_ends_at = math.inf
        #: By policy, the tokens at which it is worth asking before the retry time.
        self._needs: dict[str, int] = {}
        self._looked_at = -math.inf
        #: The attempts that were made before their retry time.
        self._early_attempts = 0

    def next_call(self, regions: Regions) -> Call:
        if not self._maybe_charged_in:
            return regions.anywhere()
        call = regions.only(self._maybe_charged_in)
        call.maybe_charged_in, call.first_asked_at = self._maybe_charged_in, self._doubt_ends_at - DOUBT_MAX
        return call

    def note(self, call: Call, decision: Decision) -> None:
        now = time.monotonic()
        if call.reply.is_final and not lacks_store(decision.answer):
            self._maybe_charged_in, self._doubt_ends_at = None, math.inf
        elif call.maybe_charged_in and not self._maybe_charged_in:
            self._maybe_charged_in, self._doubt_ends_at = call.maybe_charged_in, now + DOUBT_MAX
        self.decision, self._due_at = decision, now + _retry_time(decision)
        if decision.status == 429:
            self._fits_at = self._due_at
        self._needs, self._looked_at = _needs(decision, self._early_attempts), now

    def look_in(self) -> float | None:
        """The seconds until a free check, if one is due well before the next attempt."""
        interval = LOOK_INTERVAL if self.request.get("costs") else PLAIN_LOOK_INTERVAL
        now = time.monotonic()
        look_at = max(self._looked_at + interval, now)
        return look_at - now if self._needs and look_at + EARLY_MAX < self._due_at else None

    def sees_room(self, look: Reply) -> bool:
        """Only a free check may be repeated at will: `charge: always` charges each denial."""
        self._looked_at = time.monotonic()
        left = {limit["policy"]: limit.get("remaining", 0) for limit in _with_credit(look.body.get("limits", ()))}
        has_room = all(left.get(policy, 0) >= need for policy, need in self._needs.items())
        self._early_attempts += has_room
        return has_room

    def follows(self, first: "Turn") -> bool:
        """Takes the denial of `first`, if asking could take what that call waits for."""
        now, denial, fits_at = time.monotonic(), first.decision, first._fits_at
        if denial.status != 429 or now >= fits_at + OVERDUE:
            return False
        # A larger cost cannot pass yet, and learns by asking whether it ever can.
        if now < fits_at - EARLY_MAX and _costs_more(self.request, first.request):
            return False
        self.decision = replace(denial, request=self.request)
        self._due_at = now if fits_at < self._deadline else math.inf
        return True

    def gives_up_behind(self, first: "Turn") -> bool:
        """Takes the denial of `first`, if that call will hold the line beyond this one's time."""
        if first._fits_at < self._deadline:
            return False
        self.decision, self._due_at = replace(first.decision, request=self.request), math.inf
        return True

    def succeed(self, first: "Turn") -> None:
        self._fits_at = max(self._fits_at, min(first._fits_at, time.monotonic()))

    @property
    def goes_on(self) -> bool:
        return max(self._due_at - time.monotonic(), 0) < self.time_left()

    @property
    def is_paused(self) -> bool:
        return any(limit.get("reason") == "paused" for limit in self.decision.limits)

    def time_left(self) -> float:
        return max(min(self._deadline, self._doubt_ends_at) - time.monotonic(), 0)

    def ask_in(self) -> float:
        """The seconds until the next attempt."""
        seconds = max(self._due_at - time.monotonic(), 0)
        # A call that has only stood in line comes after the one ahead of it, which has had its random delay.
        is_spread = self.is_paused and seconds > 0
        spread = SPREAD_AFTER_PAUSE if is_spread else min(seconds * JITTER, JITTER_MAX)
        return min(seconds + random.uniform(0, spread), self.time_left())


def _costs_more(request: Json, other: Json) -> bool:
    ours, theirs = ({"": one["cost"], **one.get("costs", {})} for one in (request, other))
    return ours != theirs and all(ours.get(name, 0) >= cost for name, cost in theirs.items())


def _with_credit(limits: Iterable[Json]) -> Iterator[Json]:
    """Counts each credit as part of the quotas before it, since a cost needs only their sum.

    Credit does not grow, so its denial has no retry time. It stays in the list only if none of its quotas denies.
    """
    quotas: list[Json] = []
    for limit in limits:
        if "paid" not in limit:
            yield limit
        elif limit.get("full_ms") is not None:
            quotas.append(limit)
        else:
            yield from (_joined(quota, limit) for quota in quotas)
            if all(quota["allowed"] for quota in quotas):
                yield limit
            quotas = []
    yield from quotas


def _joined(quota: Json, credit: Json) -> Json:
    if quota.get("reason") == "paused":
        return quota
    times = [one.get("retry_after_ms") for one in (quota, credit) if not one["allowed"]]
    sums = {field: quota.get(field, 0) + credit.get(field, 0) for field in ("limit", "remaining")}
    return quota | sums | {"retry_after_ms": min((ms for ms in times if ms is not None), default=None)}


def _needs(decision: Decision, early_attempts: int) -> dict[str, int]:
    """An answer does not say which cost a limit charges. So try the smallest that it lacks, and then the next."""
    request, needs = decision.request, {}
    for limit in _with_credit(decision.limits):
        if limit["allowed"]:
            continue
        if limit.get("reason") not in ENDS_EARLY:
            return {}
        left, size = limit.get("remaining", 0), limit.get("limit", math.inf)
        costs = sorted({cost for cost in request.get("costs", {}).values() if left < cost <= size}) or [request["cost"]]
        needs[limit["policy"]] = max(costs[min(early_attempts, len(costs) - 1)], left + 1)
    return needs


def _retry_time(decision: Decision) -> float:
    """Infinite if there is nothing to wait for."""
    if decision.allowed:
        return math.inf
    if decision.status != 429:
        return SLEEP_AFTER_FAILURE
    times = [limit.get("retry_after_ms") for limit in _with_credit(decision.limits) if not limit["allowed"]]
    seconds = max((math.inf if ms is None else ms / 1000 for ms in times), default=math.inf)
    return max(seconds, SLEEP_MIN)


class Lines:
    """Calls with the same domain and attributes stand in a line behind a denied one, and only the first asks.

    A line is not a bucket's: a class or tenant that must yield holds up no other.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lines: dict[str, list[tuple[Turn, Future[None]]]] = {}

    def holds_up(self, turn: Turn) -> bool:
        """Whether a new call must not ask yet. It then has a denial."""
        with self._lock:
            line = self._lines.get(_key(turn))
            return line is not None and turn.follows(line[0][0])

    def dismiss_behind(self, first: Turn) -> None:
        """If `first` heads its line and waits for a pause, the calls that cannot wait so long give up."""
        if not (first.is_paused and first.goes_on):
            return
        with self._lock:
            line = self._lines.get(_key(first), [])
            for turn, place in line[1:] if line and line[0][0] is first else ():
                if not place.done() and turn.gives_up_behind(first):
                    place.set_result(None)

    @contextmanager
    def join(self, turn: Turn) -> Iterator[Future[None]]:
        """The future is done once the call is the first, or is dismissed."""
        key, place = _key(turn), Future[None]()
        with self._lock:
            line = self._lines.setdefault(key, [])
            line.append((turn, place))
            if len(line) == 1:
                place.set_result(None)
        try:
            yield place
        finally:
            with self._lock:
                line.remove((turn, place))
                if not line:
                    del self._lines[key]
                elif not line[0][1].done():
                    line[0][0].succeed(turn)
                    line[0][1].set_result(None)


def _key(turn: Turn) -> str:
    return json.dumps([turn.request["domain"], turn.request["attributes"]], sort_keys=True)
