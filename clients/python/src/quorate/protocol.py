"""What both clients send, and how they read the answers. Nothing here does I/O."""

import json
import logging
import math
import os
import threading
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal, Self, get_args

Json = dict[str, Any]
Attributes = Mapping[str, str | int | uuid.UUID | None]
Costs = Mapping[str, int]
Id = str | uuid.UUID
OnFailure = Literal["open", "closed"]
Receipt = Literal["always", "named_costs", "never"]

LOG = logging.getLogger("quorate")
ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))
STRICT_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False)
#: How much of an answer is kept for errors and logs.
TEXT_MAX = 500
#: The most that Quorate reads.
BODY_MAX = 64 * 1024
#: The largest cost that Quorate takes.
COST_MAX = 10**15
#: How a daemon says that it has not looked at a request.
NO_POLICIES = "the policies are not known yet"
#: How many kinds of requests without a policy a client logs, and how much of each. End users may choose the keys.
UNMATCHED_MAX = 100
UNMATCHED_TEXT_MAX = 400
UNLIMITED = "No policy matches a request to %s, so it passes unlimited. Check its domain and attributes"
UNPAUSED = "No policy with pause_max matches a pause of %s, so nothing is paused"
#: The seconds of the largest `pause_max`.
PAUSE_MAX = 24 * 60 * 60
#: What end users are told, by the reason of a denial. The first that applies counts.
DENIALS = {
    "suspended": "the account is suspended",
    "over_limit": "a limit is used up",
    "paused": "requests are paused for now",
    "yielded": "a shared limit is busy",
}


class QuorateError(Exception):
    """Quorate refuses the call itself. An end user can cause that, so it never fails open."""

    def __init__(self, status: int, detail: str) -> None:
        super().__init__(f"Quorate refuses the call with {status}: {detail}")
        self.status = status


@dataclass(slots=True)
class Reply:
    """An answer, or a 503 that stands for a missing one."""

    url: str
    status: int
    text: str
    headers: Mapping[str, str] = field(default_factory=dict)
    body: Json = field(default_factory=dict)
    was_sent: bool = True
    #: It is missing because this process had no connection to spare. That says nothing about Quorate.
    is_our_fault: bool = False
    #: Its batch has left it uncharged, so the attempt must be sent again alone. That is no fault of the region.
    is_handed_back: bool = False

    @classmethod
    def read(cls, url: str, status: int, headers: Mapping[str, str], content: bytes) -> Self:
        text = content.decode(errors="replace")
        try:
            body = json.loads(text)
        except ValueError:
            body = None
        return cls(url, status, text[:TEXT_MAX], headers, body if isinstance(body, dict) else {})

    @classmethod
    def missing(cls, url: str, cause: Exception, *, was_sent: bool, is_our_fault: bool = False) -> Self:
        return cls(url, 503, f"{type(cause).__name__}: {cause}", was_sent=was_sent, is_our_fault=is_our_fault)

    @classmethod
    def handed_back(cls, url: str) -> Self:
        return cls(url, 503, "its batch has left it undone", was_sent=False, is_handed_back=True)

    @property
    def is_final(self) -> bool:
        return self.status < 500

    @property
    def is_from_quorate(self) -> bool:
        """And not from a proxy in its place. Each of Quorate's own refusals has a `detail`."""
        return self.status == 200 or "allowed" in self.body or "detail" in self.body

    @property
    def shows_a_fault(self) -> bool:
        """Also if `on_store_failure` has admitted the request: another region could count the next one."""
        return not self.is_final or lacks_store(self.body)

    @property
    def may_have_charged(self) -> bool:
        """For a reply that is not final."""
        if "allowed" in self.body:
            return "outcome" in self.body
        return self.was_sent and NO_POLICIES not in self.text


@dataclass(frozen=True)
class Decision:
    """Whether a request may pass."""

    allowed: bool
    #: For your own answer: 200, 429, or 503 if the limits could not be checked.
    status: int
    #: False if Quorate gave no decision, and `on_failure` made it.
    decided: bool
    #: `RateLimit`, `Retry-After` and the like, to pass on.
    headers: Mapping[str, str] = field(default_factory=dict)
    #: Each matching limit, with the fields of the HTTP API.
    limits: tuple[Json, ...] = ()
    request: Json = field(default_factory=dict, repr=False)
    answer: Json = field(default_factory=dict, repr=False)
    #: The region that was charged, or may have been. Only it can settle, renew and release.
    url: str = ""
    #: What the client must remember in the region's place, so that a settlement or refund counts once.
    notes: dict[str, Any] = field(default_factory=dict, repr=False, compare=False)

    @property
    def explanation(self) -> Json | None:
        """If a policy with `explain` has denied: a `detail` for end users, the `policy`, `cost` and `remaining`."""
        explanation: Json | None = self.answer.get("explanation")
        return explanation

    @property
    def paid(self) -> Mapping[str, int]:
        """By policy, what the quotas with `then` and their credit have each paid. Empty without credit.

        The quotas of one credit are each charged the same part, so do not add them up.
        """
        return {limit["policy"]: limit["paid"] for limit in self.limits if "paid" in limit}


class Permit:
    """A decision, and the permits that it has taken."""

    def __init__(self, decision: Decision, asked_at: float) -> None:
        self.decision = decision
        self.handle: str = decision.answer.get("lease", "")
        #: Every admission has a handle. Without permits it needs no renewal or release, and cannot be lost.
        self.has_permits = bool(self.handle) and any(map(_may_be_concurrent, decision.answer.get("limits", [{}])))
        self._ends_at: float = asked_at + decision.answer.get("expires_ms", 0) / 1000
        self._is_released = False

    @property
    def seconds_left(self) -> float:
        return self._ends_at - time.monotonic()

    @property
    def held(self) -> bool:
        """False once the permits may be another's, because no renewal came in time. Stop the work then."""
        is_lost = self.has_permits and time.monotonic() >= self._ends_at
        return self.decision.allowed and not (is_lost or self._is_released)

    def renew_in(self) -> float:
        return max(self.seconds_left / 3, 0.05)

    def renewed(self, reply: Reply, asked_at: float) -> None:
        if "expires_ms" in reply.body:
            self._ends_at = asked_at + reply.body["expires_ms"] / 1000
        elif reply.status == 404:
            self._ends_at = asked_at

    def released(self) -> None:
        self._ends_at, self._is_released = 0, True


def _may_be_concurrent(limit: Json) -> bool:
    """An answer does not name a limit's kind, but these fields and modes belong only to the other kinds."""
    has_amounts = any(limit.get(name) is not None for name in ("full_ms", "used", "paid"))
    return not has_amounts and limit.get("mode") not in ("unlimited", "exempt")


class Unmatched:
    """Logs requests that match no policy, once for each domain and set of keys. Values may be secret."""

    def __init__(self, warning: str) -> None:
        self._warning = warning
        self._lock = threading.Lock()
        self._logged: set[str] = set()

    def note(self, request: Json) -> None:
        keys = json.dumps(sorted(map(str, request["attributes"])))
        kind = f"{json.dumps(request['domain'])} with the keys {keys}"[:UNMATCHED_TEXT_MAX]
        with self._lock:
            if kind in self._logged or len(self._logged) >= UNMATCHED_MAX:
                return
            self._logged.add(kind)
        LOG.warning(self._warning, kind)


@dataclass(frozen=True)
class Settings:
    on_failure: OnFailure
    timeout: float
    receipt: Receipt = "always"
    unmatched: Unmatched = field(default_factory=lambda: Unmatched(UNLIMITED))
    unpaused: Unmatched = field(default_factory=lambda: Unmatched(UNPAUSED))

    def __post_init__(self) -> None:
        if self.on_failure not in ("open", "closed"):
            raise ValueError(f'on_failure is {self.on_failure!r}; write "open" or "closed"')
        if not self.timeout > 0:
            raise ValueError(f"timeout is {self.timeout!r}; give the seconds that a call may take")
        if self.receipt not in get_args(Receipt):
            raise ValueError(f'receipt is {self.receipt!r}; write "always", "named_costs" or "never"')

    def is_paused(self, request: Json, reply: Reply) -> bool:
        """A refusal is logged too: its caller may be cancelled, and never see it."""
        is_paused = reply.body.get("paused") if reply.status == 200 else None
        if is_paused is False:
            self.unpaused.note(request)
        elif is_paused is not True:
            LOG.warning("A pause of %r may have failed: %r", request["domain"], reply.text)
        if reply.is_final and reply.status != 200:
            raise QuorateError(reply.status, reply.text)
        return is_paused is True

    @cached_property
    def query(self) -> str:
        """For the path of a charge."""
        return "" if self.receipt == "always" else f"?receipt={self.receipt}"

    def decision(self, request: Json, reply: Reply) -> Decision:
        answer = reply.body
        if reply.status == 429 or "allowed" in answer:
            allowed = reply.status == 200 and answer["allowed"] is True
            limits = tuple(answer.get("limits", ()))
            if allowed and not limits:
                self.unmatched.note(request)
            # The `__init__` of a frozen dataclass takes three times as long.
            decision = object.__new__(Decision)
            fields = vars(decision)
            fields["allowed"], fields["status"], fields["decided"] = allowed, reply.status, True
            fields["headers"], fields["limits"], fields["request"] = reply.headers, limits, request
            fields["answer"], fields["url"], fields["notes"] = answer, reply.url, {}
            return decision
        if reply.is_final:
            raise QuorateError(reply.status, reply.text)
        if reply.is_our_fault:
            LOG.warning("This process has too many calls or open files, so the request is denied: %r", reply.text)
        else:
            LOG.warning("Quorate gave no decision, so the request fails %s: %r", self.on_failure, reply.text)
        allowed = self.on_failure == "open" and not reply.is_our_fault
        return Decision(allowed, 200 if allowed else 503, False, request=request, url=reply.url)


def encode(body: Json) -> bytes:
    """Refuses a huge body, on which Quorate would close the connection. That could fail open.

    It also refuses what is no JSON, such as a cost that is NaN, which would spoil a whole batch.
    """
    try:
        content = STRICT_ENCODER.encode(body).encode(errors="replace")
    except ValueError as error:
        raise QuorateError(400, str(error)) from None
    if len(content) > BODY_MAX:
        raise QuorateError(413, f"the body is larger than {BODY_MAX} bytes")
    return content


def new_id() -> str:
    return os.urandom(16).hex()


def charge(
    domain: str, attributes: Attributes, cost: int, costs: Costs | None, id: Id | None = None, is_estimate: bool = False
) -> Json:
    request = {"id": new_id() if id is None else spelt(id), "domain": domain, "attributes": _values(attributes)}
    request["cost"] = cost
    if costs is not None:
        request["costs"] = dict(costs)
    if is_estimate:
        request["estimate"] = True
    return request


def estimate(domain: str, attributes: Attributes, cost: int, costs: Costs, id: Id | None) -> Json:
    if not costs:
        raise ValueError('costs is empty; estimate each cost that the call will add, as in {"tokens": 4000}')
    return charge(domain, attributes, cost, costs, id, is_estimate=True)


def report(domain: str, attributes: Attributes, cost: int | None, costs: Costs | None, id: Id | None) -> Json:
    """As in the HTTP API, named costs come without a request."""
    return charge(domain, attributes, int(costs is None) if cost is None else cost, costs, id)


def pause(domain: str, attributes: Attributes, seconds: float) -> Json:
    if not seconds >= 0:
        raise ValueError(f"seconds is {seconds!r}; give the length of the pause, from 0 up")
    for_ms = max(math.ceil(min(seconds, PAUSE_MAX) * 1000), 1)
    return {"domain": domain, "attributes": _values(attributes), "for_ms": for_ms}


def _values(attributes: Attributes) -> Json:
    """A missing value is left out. If all are missing, they count as empty."""
    values = {name: spelt(value) for name, value in attributes.items() if value is not None}
    return values or dict.fromkeys(attributes, "")


def spelt(value: object) -> object:
    """As the TypeScript client spells it. What has no such spelling stays, and is refused."""
    if isinstance(value, str):
        return value
    if isinstance(value, int | float):
        return json.dumps(value).removesuffix(".0")
    return str(value) if isinstance(value, uuid.UUID) else value


def probe(request: Json) -> Json:
    """A check that needs what the request needs, and spends nothing."""
    return {"domain": request["domain"], "attributes": request["attributes"], "cost": 0}


def settlement(decision: Decision, costs: Costs) -> tuple[str, Json]:
    """The path and body that replace a decision's estimate. Without a receipt, they report the difference."""
    if receipt := decision.answer.get("receipt"):
        return "/v1/settle", {"receipt": receipt, "costs": dict(costs)}
    return "/v1/report", difference(decision.request, _charged(decision), costs)


def progress(decision: Decision, costs: Costs) -> Json:
    """The body of a sign of life. With `cost`, an estimate that lapses still counts as a request."""
    return {"receipt": decision.answer["receipt"], "cost": decision.request["cost"], "costs": dict(costs)}


def refund(decision: Decision) -> tuple[str, Json] | None:
    """A settlement of every cost with 0, also of the one without a name. `None` if no charge is known."""
    request = decision.request
    if receipt := decision.answer.get("receipt"):
        return "/v1/settle", {"receipt": receipt, "costs": dict.fromkeys(request.get("costs", ()), 0), "cost": 0}
    return ("/v1/report", difference(request, charged, None)) if (charged := _charged(decision)) else None


def difference(request: Json, charged: Json, costs: Costs | None) -> Json:
    """The report that turns what was `charged` for `request` into `costs`, or without them into nothing.

    Reports have ids of their own, so the check's makes a second one harmless.
    """
    report, named = {name: request[name] for name in ("id", "domain", "attributes")}, charged.get("costs", {})
    if costs is None:
        # With an empty `costs`, a policy that names one would refund nothing.
        refunds = {"costs": {name: -cost for name, cost in named.items()}} if "costs" in charged else {}
        return {**report, "cost": -charged["cost"], **refunds}
    # A cost that is left out keeps its estimate.
    true = {**{name: cost for name, cost in request.get("costs", {}).items() if name in named}, **costs}
    return {**report, "cost": 0, "costs": {name: cost - named.get(name, 0) for name, cost in true.items()}}


def without_estimate(request: Json) -> Json:
    """What a request is billed if nobody settles it, as a report."""
    if "estimate" not in request:
        return request
    report = {name: value for name, value in request.items() if name != "estimate"}
    return {**report, "costs": dict.fromkeys(report["costs"], 0)} if "costs" in report else report


def _charged(decision: Decision) -> Json:
    """For an admission. Without Redis, a region remembers only a request that it will charge later."""
    if not decision.decided:
        return without_estimate(decision.request)
    return decision.request if not lacks_store(decision.answer) or decision.answer.get("remembered") is True else {}


def remembers_ids(decision: Decision) -> bool:
    """A region that had no room to remember the check is likely to count each attempt at a correction."""
    return decision.answer.get("remembered") is not False or lacks_store(decision.answer)


def note_release(permit: Permit, reply: Reply) -> None:
    """A permit that has ended gets 404."""
    if reply.status not in (200, 404):
        log_unconfirmed(permit.decision.request, "the release", f"{reply.text!r}; its permits expire by themselves")


def log_unconfirmed(request: Json, what: str, why: str) -> None:
    """Operators alert on the first four words."""
    LOG.warning("Quorate has not confirmed %s of the call %r to %r: %s", what, request["id"], request["domain"], why)


def why_denied(decision: Decision) -> str:
    """For end users, so it names no region or cause, and only a policy that has `explain`."""
    if decision.explanation:
        return str(decision.explanation["detail"])
    reasons = {limit["reason"] for limit in decision.limits if not limit["allowed"]}
    return next((text for reason, text in DENIALS.items() if reason in reasons), "the limits cannot be checked")


def lacks_store(answer: Json) -> bool:
    return any(limit.get("reason") == "store_unavailable" for limit in answer.get("limits", ()))
