"""What the back office's clients send, how often, and how they read the answers. Nothing here does I/O."""

import math
import ssl
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import UTC, date, datetime
from types import EllipsisType
from typing import Any, Generic, NamedTuple, TypeVar
from urllib.parse import quote, urlencode

from . import protocol
from .protocol import Json, QuorateError, Reply
from .records import Balance, Change, Customer, Expiring, Gap, ScheduledChange, Statement, TopUp, UsageRow
from .regions import Attempt, Region

T = TypeVar("T")
#: A customer's name or another value. It is spelt as in the attributes of a check.
Name = str | int | uuid.UUID
#: A date means midnight in UTC. Text is a date, or a time in RFC 3339.
Time = datetime | date | str
#: Text such as `2027-03`, or any day or time in that month of UTC.
Month = datetime | date | str
#: As in a policy's `plans`, or a number, or text such as `10/s, burst 20`. `None` removes it.
OwnLimit = Mapping[str, int | str] | int | str | None

#: The seconds before each attempt.
PAUSES = (0.0, 0.1, 0.5, 2.0)
#: Half of the headers that Quorate reads.
TARGET_MAX = 8 * 1024
#: The parameters of `/v1/usage` that no key of a policy can replace.
USAGE_PARAMETERS = ("policy", "customer", "from", "to", "after", "limit", "format")
#: How a daemon says that a name is not registered, and that its listener has no such path.
NO_CUSTOMER = "there is no customer"
NO_PATH = "there is nothing here"
GIVE_URL = "`url` must be a member's admin listener (`listen.admin`), not the one for decisions"
GIVE_TOKEN = "`token` must be the back office's token or the admin token, not a caller's"


class UnavailableError(Exception):
    """The admin listener has not completed a call in time. A change may have been made; it is safe to repeat."""


@dataclass(frozen=True)
class Request(Generic[T]):
    """Each is safe to repeat, and `Listener` relies on that."""

    #: The client's method, for errors.
    call: str
    #: The path and the query.
    target: str
    read: Callable[[Json], T]
    #: Makes it a POST.
    content: bytes | None = None
    #: Gives the result for a name that is not registered, if that is no error.
    unregistered: Callable[[], T] | None = None

    @property
    def method(self) -> str:
        return "GET" if self.content is None else "POST"


class Listener:
    """A member's admin listener."""

    def __init__(self, url: str, token: str | None, tls: ssl.SSLContext | None, timeout: float) -> None:
        if not isinstance(url, str) or not url.lower().startswith(("http://", "https://")):
            raise ValueError("url must be one admin listener's address, such as http://localhost:8083")
        if not 0 < timeout < math.inf:
            raise ValueError(f"timeout is {timeout!r}; give the seconds that a call may take")
        self._region, self._timeout = Region(url, token, tls), timeout

    def attempts(self) -> Iterator[Attempt]:
        """At least one. One that hangs leaves time for another."""
        deadline, longest = time.monotonic() + self._timeout, self._timeout / 2
        for pause in PAUSES:
            timeout = min(deadline - time.monotonic() - pause, longest) if pause else longest
            if timeout <= 0:
                return
            yield Attempt(self._region, pause, timeout, timeout, deadline)

    def result(self, request: Request[T], reply: Reply) -> T:
        """For the reply to the last attempt."""
        place = f"{request.call} at {self._region.url}"
        # A change is sent as a batch of one.
        detail = str(reply.body.get("detail") or reply.text).removeprefix("#/customers/0/").removeprefix("#/")
        if is_passing(reply):
            advice = "Try again later" if request.content is None else "The change may have been made; repeat the call"
            raise UnavailableError(f"Quorate has not completed {place}: {detail}. {advice}")
        if reply.status == 200:
            try:
                return request.read(reply.body)
            except (AttributeError, KeyError, TypeError, ValueError) as error:
                raise QuorateError(200, f"{place}: the answer is not the admin API's; {GIVE_URL}") from error
        if request.unregistered and reply.status == 404 and detail.startswith(NO_CUSTOMER):
            return request.unregistered()
        if reply.status == 401:
            detail = f"the token is missing or wrong; {GIVE_TOKEN}, and {GIVE_URL}"
        elif detail.startswith(NO_PATH) or "detail" not in reply.body:
            detail = f"the admin API is not here; {GIVE_URL}. The answer was {detail[:200]!r}"
        raise QuorateError(reply.status, f"{place}: {detail}")


def is_passing(reply: Reply) -> bool:
    """Whether another attempt may succeed. 408 and 429 come from proxies."""
    return not reply.is_final or reply.status in (408, 429)


class Page(NamedTuple):
    rows: list[UsageRow]
    next: str | None
    gaps: tuple[Gap, ...]
    stale: tuple[str, ...]


class Listing:
    """A query of usage, and what its pages say beside their rows."""

    def __init__(self, query: Mapping[str, str]) -> None:
        self._query = query
        self._gaps: tuple[Gap, ...] | None = None
        self._stale: tuple[str, ...] = ()

    @property
    def gaps(self) -> tuple[Gap, ...]:
        """The gaps in the query's time, whatever else it selects. Read the rows first."""
        return self._known_gaps()

    @property
    def stale(self) -> tuple[str, ...]:
        """Why rows that are not final may lack the latest requests. Normally empty. Read the rows first."""
        self._known_gaps()
        return self._stale

    def _known_gaps(self) -> tuple[Gap, ...]:
        if self._gaps is None:
            raise RuntimeError("gaps and stale come with the rows; loop over those first")
        return self._gaps

    def _page(self, after: str | None) -> Request[Page]:
        def read(body: Json) -> Page:
            if after and body["next"] == after:
                raise ValueError("the same page has come again")
            rows = [_record(UsageRow, row) for row in body["usage"]]
            gaps = tuple(_record(Gap, gap, since=gap["from"], until=gap["to"]) for gap in body["gaps"])
            return Page(rows, body["next"], gaps, tuple(body.get("stale", ())))

        return Request("usage", _target("/v1/usage", {**self._query, "after": after}), read)

    def _note(self, page: Page, after: str | None) -> None:
        self._gaps, self._stale = page.gaps, page.stale or (self._stale if after else ())


def balances(customer: Name) -> Request[list[Balance]]:
    target = _target(f"/v1/customers/{_segment('customer', customer)}/activity", {})
    return Request("balances", target, lambda body: [_with_expiring(Balance, one) for one in body["balances"]])


def customer(name: Name) -> Request[Customer | None]:
    def read(body: Json) -> Customer:
        history = [_record(Change, change) for change in body.get("history", ())]
        scheduled = [_record(ScheduledChange, change) for change in body.get("scheduled", ())]
        return _record(Customer, body, history=history, scheduled=scheduled, in_force=body.get("in_force", {}))

    return Request("customer", _target(f"/v1/customers/{_segment('name', name)}", {}), read, unregistered=lambda: None)


def statement(customer: Name, since: Month | None, until: Month | None, policy: str | None) -> Request[list[Statement]]:
    query = {"from": _month("since", since), "to": _month("until", until), "policy": policy}
    target = _target(f"/v1/customers/{_segment('customer', customer)}/statement", query)
    return Request("statement", target, lambda body: [_record(Statement, row) for row in body["statements"]])


def set_customer(
    name: Name,
    plan: str | None | EllipsisType,
    anchor: Time | None | EllipsisType,
    suspended: bool | EllipsisType,
    limits: Mapping[str, OwnLimit] | None | EllipsisType,
    dates: Mapping[str, Time | None],
    reason: str,
) -> Request[bool]:
    """A batch of one is the only request that both registers a customer and keeps its other fields."""
    change: Json = {"name": _name("name", name), "plan": plan, "anchor": anchor, "suspended": suspended}
    if anchor is not ... and anchor is not None:
        change["anchor"] = _time("anchor", anchor)
    change["limits"] = _plain(limits)
    change |= {key: _time(key, value) for key, value in dates.items() if value is not None}
    content = protocol.encode({"customers": [{key: value for key, value in change.items() if value is not ...}]})
    target = _target("/v1/customers", {"reason": reason or None})
    return Request("set_customer", target, lambda body: bool(body["added"]), content)


def cancel_change(name: Name, id: int, reason: str) -> Request[bool]:
    if not isinstance(id, int) or isinstance(id, bool):
        raise ValueError(f"id is {id!r}; give the id of one of the customer's scheduled changes")
    target = _target(f"/v1/customers/{_segment('name', name)}/scheduled/{id}/cancel", {})
    return Request("cancel_change", target, lambda body: body["cancelled"] > 0, protocol.encode({"reason": reason}))


def top_up(
    policy: str, values: Mapping[str, Name], amount: int, id: Name, expires: Time | None, reason: str
) -> Request[TopUp]:
    if not isinstance(amount, int) or isinstance(amount, bool):
        raise ValueError(f"amount is {amount!r}; give an int, such as money in millionths of a dollar")
    target = _target(f"/v1/buckets/{_segment('policy', policy)}/add", _values(values))
    until = None if expires is None else _time("expires", expires)
    content = protocol.encode({"amount": amount, "id": _text("id", id), "expires": until, "reason": reason})
    return Request("top_up", target, lambda body: _with_expiring(TopUp, body), content)


def usage(
    policy: str | None,
    customer: Name | EllipsisType,
    values: Mapping[str, Name] | None,
    times: tuple[Time | None, Time | None, str | None],
    above: str | None,
    left_below: int | None,
    sum_by: Sequence[str] | None,
    page_size: int,
) -> dict[str, str]:
    """The query for a `Listing`."""
    selected, (since, until, select_by) = _values(values or {}), times
    if taken := next((key for key in selected if key in USAGE_PARAMETERS), None):
        raise ValueError(f"values has {taken!r}, which the API takes for a parameter; use an argument, or filter rows")
    query = {
        "policy": policy,
        "customer": None if customer is ... else _text("customer", customer),
        "from": None if since is None else _time("since", since),
        "to": None if until is None else _time("until", until),
        # With `used.`, these cannot be taken for a policy's keys.
        "used.select_by": select_by,
        "used.above": above,
        "used.left_below": left_below,
        "used.sum_by": sum_by if sum_by is None or isinstance(sum_by, str) else ",".join(sum_by),
        "limit": page_size,
    }
    return selected | {key: str(value) for key, value in query.items() if value is not None}


def _text(place: str, value: object) -> str:
    """Refuses what would select another customer, or all of them."""
    text = protocol.spelt(value)
    if not isinstance(text, str):
        raise ValueError(f"{place} is {'None' if value is None else type(value).__name__}; give text or a number")
    if any("\ud800" <= character <= "\udfff" for character in text):
        raise ValueError(f"{place} has half of a surrogate pair; give valid Unicode")
    return text


def _name(place: str, value: object) -> str:
    """HTTP libraries and proxies resolve `.` and `..` in a path, even if they are encoded."""
    if (text := _text(place, value)) in ("", ".", ".."):
        raise ValueError(f'{place} is {text!r}; Quorate has no name that is empty, "." or ".."')
    return text


def _segment(place: str, value: object) -> str:
    return quote(_name(place, value), safe="")


def _values(values: Mapping[str, Name]) -> dict[str, str]:
    if not isinstance(values, Mapping):
        raise ValueError('values is no mapping; give each key of the policy, as in {"customer": "acme"}')
    return {_text("a key of values", key): _text(f"values[{key!r}]", value) for key, value in values.items()}


def _time(place: str, value: Time) -> str:
    if isinstance(value, datetime) and value.utcoffset() is None:
        raise ValueError(f"{place} has no time zone; give it one, as with tzinfo=UTC")
    return value.isoformat() if isinstance(value, date) else value


def _month(place: str, value: Month | None) -> str | None:
    if isinstance(value, datetime):
        value = datetime.fromisoformat(_time(place, value)).astimezone(UTC)
    return f"{value.year:04}-{value.month:02}" if isinstance(value, date) else value


def _plain(value: object) -> object:
    """`json` takes no other mapping than a `dict`."""
    return {key: _plain(inner) for key, inner in value.items()} if isinstance(value, Mapping) else value


def _target(path: str, query: Mapping[str, str | None]) -> str:
    """Refuses a huge one, on which Quorate would close the connection. That would look like an outage."""
    given = {key: value for key, value in query.items() if value is not None}
    target = f"{path}?{urlencode(given, quote_via=quote, errors='replace')}" if given else path
    if len(target) > TARGET_MAX:
        raise QuorateError(414, f"the path and query have over {TARGET_MAX} bytes; shorten the names or reason")
    return target


def _with_expiring(kind: type[T], answer: Json) -> T:
    return _record(kind, answer, expiring=[_record(Expiring, part) for part in answer.get("expiring", ())])


def _record(kind: type[T], answer: Json, **replaced: Any) -> T:
    """Ignores the fields that a later daemon adds."""
    given, arguments = answer | replaced, dict[str, Any]()
    for field in fields(kind):  # type: ignore[arg-type]
        if field.name not in given:
            continue
        value = given[field.name]
        if value is not None and field.type in (datetime, datetime | None):
            value = datetime.fromisoformat(value)
        arguments[field.name] = tuple(value) if isinstance(value, list) else value
    return kind(**arguments)
