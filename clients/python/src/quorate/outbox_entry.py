"""A request that Quorate must get, however late. Nothing here does I/O."""

import json
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Self

from . import protocol
from .later import Later
from .protocol import COST_MAX, Json, Reply
from .regions import DOUBT_MAX, Call

HOUR = 3600.0
#: The seconds for which a report is kept. A region remembers its id for a day.
REPORT_LIFE = 23 * HOUR
#: The seconds for which an open estimate can be settled, and the greatest age of a report.
AGE_MAX = 48 * HOUR
#: A report that is sent sooner than this, and at the first try, has no `age_ms`.
AGE_MIN = 1.0


@dataclass(eq=False)
class Entry:
    #: For the warning if it is given up, such as "the report". Without it there is no warning.
    what: str
    path: str
    body: Json
    #: The check or report that it belongs to, which names the customer.
    request: Json
    #: The only region that may get it. Empty if any may.
    url: str = ""
    #: The seconds after which it is given up.
    life: float = REPORT_LIFE
    #: When the usage happened, by `time.monotonic`.
    happened_at: float = field(default_factory=time.monotonic)
    #: For a report whose id nobody else knows.
    may_be_summed: bool = False
    #: False if the region has no room for ids, and so counts every attempt.
    may_repeat: bool = True
    #: Whether it repeats a check or an acquisition. A denial is then an answer.
    is_replay: bool = False
    #: Whether an attempt may have counted, although no answer came.
    is_in_doubt: bool = False

    def __post_init__(self) -> None:
        self.size = len(protocol.ENCODER.encode([self.body, self.request]))
        self.expires_at = time.monotonic() + self.life
        #: Of UTC. Every window begins with one.
        self.minute = (time.time() - (time.monotonic() - self.happened_at)) // 60
        self.may_be_summed &= self.may_repeat and _are_amounts(_amounts(self.body))
        #: Gets the answer. It gets `None` if the entry is given up, or another one stands for it.
        self.done: Later[Reply | None] = Later()
        #: Each is called once, if the next attempt fails.
        self.on_delay: list[Callable[[], object]] = []
        self.is_sending = self.was_kept = False
        #: The attempts that were made last, or are being made.
        self.call: Call | None = None
        self.failure = "Quorate has not answered"

    @property
    def identity(self) -> Hashable:
        """Quorate counts only one of the requests that agree in this."""
        body = self.body
        return self.path, repr(body.get("receipt") or body.get("lease") or (body["domain"], body["id"]))

    @property
    def kind(self) -> Hashable:
        """Reports that agree in this can be added up."""
        names = sorted(map(str, self.body["costs"])) if "costs" in self.body else None
        return self.url, self.subject, repr(names)

    @property
    def subject(self) -> str:
        """Requests that agree in this have the same buckets."""
        return repr((self.request["domain"], sorted(map(repr, self.request["attributes"].items()))))

    @property
    def is_refund(self) -> bool:
        return self.path == "/v1/report" and _are_amounts(_amounts(self.body)) and has_refund(self.body)

    def follows(self, other: Self) -> bool:
        """Whether `other`, which has its subject, may be the charge that this refund is for."""
        may_meet = self.url == other.url or not (self.url and other.url)
        return may_meet and other.happened_at < self.happened_at and other.path == self.path

    @property
    def is_open_sum(self) -> bool:
        """A report that may have been sent never changes, so that its id stands for one content."""
        return self.may_be_summed and not (self.is_sending or self.is_in_doubt)

    def add(self, report: Json) -> bool:
        """Adds the costs of `report` to its own, if it can."""
        ours, theirs = _amounts(self.body), _amounts(report)
        if not (self.is_open_sum and theirs.keys() <= ours.keys() and _are_amounts(theirs)):
            return False
        if not _are_amounts(sums := {name: amount + theirs.get(name, 0) for name, amount in ours.items()}):
            return False
        self.body = {**self.body, "cost": sums.pop(None), **({"costs": sums} if "costs" in self.body else {})}
        return True

    def note_doubt(self, sent_at: float) -> None:
        self.is_in_doubt = True
        if self.is_replay:
            self.expires_at = min(self.expires_at, sent_at + DOUBT_MAX)

    def body_now(self) -> Json:
        age = time.monotonic() - self.happened_at
        if self.path != "/v1/report" or (age < AGE_MIN and not self.was_kept):
            return self.body
        return {**self.body, "age_ms": int(min(age, AGE_MAX) * 1000)}

    def is_answered_by(self, reply: Reply) -> bool:
        """A proxy may answer 408 or 429, and 404 while Quorate is away. At first, that is more likely a wrong URL."""
        if self.was_kept and not reply.is_from_quorate:
            return False
        if reply.status == HTTPStatus.TOO_MANY_REQUESTS:
            return self.is_replay and "allowed" in reply.body
        return reply.is_final and reply.status != HTTPStatus.REQUEST_TIMEOUT

    def warn(self, why: str, first_url: str) -> None:
        """Says all that a person needs to send it. The body comes last, so that a script can cut it out."""
        if self.what:
            what = f"{self.what} for {json.dumps(self.request['attributes'])}"
            url = self.call.last_url if self.call else self.url or first_url
            how = f"POST {url}{self.path} {json.dumps(self.body_now())}"
            protocol.log_unconfirmed(self.request, what, f"{why}. To send it by hand: {how}")


def is_free(request: Json) -> bool:
    return not any(_amounts(request).values())


def has_refund(report: Json) -> bool:
    return any(amount < 0 for amount in _amounts(report).values())


def has_charge(report: Json) -> bool:
    return any(isinstance(amount, int) and amount > 0 for amount in _amounts(report).values())


def _amounts(request: Json) -> dict[str | None, int]:
    """The cost without a name is under `None`."""
    return {None: request.get("cost", 0), **request.get("costs", {})}


def _are_amounts(amounts: dict[str | None, int]) -> bool:
    """Whether Quorate takes them. One that it refuses must not spoil a sum."""
    return all(type(amount) is int and abs(amount) <= COST_MAX for amount in amounts.values())
