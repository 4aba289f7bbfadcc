"""What both clients send, and how they read the answers. Nothing here does I/O."""

import json
import logging
import ssl
import time
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import httpx

Json = dict[str, Any]
Costs = Mapping[str, int]
OnFailure = Literal["open", "closed"]

LOG = logging.getLogger("quorate")
#: The seconds before each attempt. A call's id makes its repeats safe.
PAUSES = (0.0, 0.02, 0.2)
HEADER_STARTS = ("ratelimit", "x-ratelimit-", "retry-after")
#: The most that Quorate reads.
BODY_MAX = 64 * 1024


class QuorateError(Exception):
    """Quorate refuses the call itself. An end user can cause that, so it never fails open."""

    def __init__(self, status: int, detail: str) -> None:
        super().__init__(f"Quorate refuses the call with {status}: {detail}")
        self.status = status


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


class Permit:
    """A decision, and the permits that it has taken."""

    def __init__(self, decision: Decision, asked_at: float) -> None:
        self.decision = decision
        self.handle: str = decision.answer.get("lease", "")
        self._ends_at = asked_at + decision.answer.get("expires_ms", 0) / 1000

    @property
    def held(self) -> bool:
        """False once the permits may be another's, because no renewal came in time. Stop the work then."""
        return self.decision.allowed and (not self.handle or time.monotonic() < self._ends_at)

    def renew_in(self) -> float:
        return max((self._ends_at - time.monotonic()) / 3, 0.05)

    def renewed(self, response: httpx.Response, asked_at: float) -> None:
        answer = _json(response)
        if "expires_ms" in answer:
            self._ends_at = asked_at + answer["expires_ms"] / 1000
        elif response.status_code == 404:
            self._ends_at = asked_at

    def released(self) -> None:
        self._ends_at = 0


@dataclass(frozen=True)
class Settings:
    on_failure: OnFailure
    timeout: float

    def __post_init__(self) -> None:
        if self.on_failure not in ("open", "closed"):
            raise ValueError(f'on_failure is {self.on_failure!r}; write "open" or "closed"')
        if not self.timeout > 0:
            raise ValueError(f"timeout is {self.timeout!r}; give the seconds that a call may take")

    def attempts(self) -> Iterator[tuple[float, float]]:
        """Yields each attempt's pause and timeout. One that hangs leaves time for another."""
        deadline = time.monotonic() + self.timeout
        for pause in PAUSES:
            left = deadline - time.monotonic() - pause
            if left <= 0:
                return
            yield pause, min(left, self.timeout / 2)

    def decision(self, request: Json, response: httpx.Response) -> Decision:
        answer = _json(response)
        if response.status_code == 429 or "allowed" in answer:
            allowed = response.status_code == 200 and answer["allowed"] is True
            headers = {name: value for name, value in response.headers.items() if name.startswith(HEADER_STARTS)}
            limits = tuple(answer.get("limits", ()))
            return Decision(allowed, response.status_code, True, headers, limits, request, answer)
        if is_final(response):
            raise QuorateError(response.status_code, response.text[:500])
        LOG.warning("Quorate gave no decision, so the request fails %s: %r", self.on_failure, response.text[:500])
        allowed = self.on_failure == "open"
        return Decision(allowed, 200 if allowed else 503, False, request=request)


def http_options(url: str, token: str | None, tls: ssl.SSLContext | None) -> Json:
    if not url.lower().startswith(("http://", "https://")) or not httpx.URL(url).host:
        raise ValueError("url must begin with http:// or https:// and a host")
    headers = {"content-type": "application/json"} | ({"authorization": f"Bearer {token}"} if token else {})
    # A queue for connections would turn a flood into timeouts, which may fail open.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=100)
    return {"base_url": url, "headers": headers, "verify": tls or True, "limits": limits, "trust_env": False}


def encode(body: Json) -> bytes:
    """Refuses a huge body, on which Quorate would close the connection. That could fail open."""
    content = json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()
    if len(content) > BODY_MAX:
        raise QuorateError(413, f"the body is larger than {BODY_MAX} bytes")
    return content


def unanswered(cause: Exception | None) -> httpx.Response:
    """Stands for the answer to a call that got none."""
    return httpx.Response(503, text=repr(cause))


def is_final(response: httpx.Response) -> bool:
    return response.status_code < 500


def charge(domain: str, attributes: Mapping[str, str], cost: int, costs: Costs | None) -> Json:
    named = {} if costs is None else {"costs": dict(costs)}
    return {"id": str(uuid.uuid4()), "domain": domain, "attributes": dict(attributes), "cost": cost, **named}


def settlement(decision: Decision, costs: Costs) -> tuple[str, Json]:
    """The path and body that replace a decision's estimate. Without a receipt, they report the difference."""
    if not decision.allowed:
        raise ValueError("a denied request has charged nothing; settle only allowed ones")
    if receipt := decision.answer.get("receipt"):
        return "/v1/settle", {"receipt": receipt, "costs": dict(costs)}
    request = decision.request
    charged = request.get("costs", {}) if decision.decided else {}
    rest = {name: cost - charged.get(name, 0) for name, cost in costs.items()}
    # A report has ids of its own, so the check's makes a second settlement harmless.
    return "/v1/report", {**request, "cost": 0, "costs": rest}


def is_settled(response: httpx.Response) -> bool:
    if is_final(response) and response.status_code != 200:
        raise QuorateError(response.status_code, response.text[:500])
    settled = response.status_code == 200 and _json(response).get("settled") is not False
    if not settled:
        LOG.warning("Quorate has not confirmed a settlement, so its estimate may stay")
    return settled


def _json(response: httpx.Response) -> Json:
    try:
        answer = response.json()
    except ValueError:
        return {}
    return answer if isinstance(answer, dict) else {}
