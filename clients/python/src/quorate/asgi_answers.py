"""The body of a denial, and the limit headers of every answer."""

import json
import math
from http import HTTPStatus

from .asgi_types import App, Message, Receive, Scope, Send
from .protocol import Decision, Json, why_denied

#: The headers that may be repeated.
LISTS = (b"ratelimit", b"ratelimit-policy")
#: The headers that describe one limit together.
TIGHTEST = ("x-ratelimit-", "ratelimit-limit", "ratelimit-remaining", "ratelimit-reset")


def problem(scope: Scope, decision: Decision) -> App:
    status = decision.status
    fields: Json = {"title": HTTPStatus(status).phrase, "status": status, "detail": why_denied(decision)}
    fields |= decision.explanation or {}
    if seconds := _number(decision, "retry-after"):
        fields["retry_after"] = seconds
    body = json.dumps(fields).encode()
    headers = [(b"content-type", b"application/problem+json"), (b"content-length", b"%d" % len(body))]
    kind = "websocket.http.response" if scope["type"] == "websocket" else "http.response"

    async def answer(_: Scope, __: Receive, send: Send) -> None:
        await send({"type": f"{kind}.start", "status": status, "headers": headers})
        await send({"type": f"{kind}.body", "body": body})

    return answer


def with_limits(start: Message, decision: Decision, decisions: list[Decision]) -> Message:
    """Adds the headers of `decision`, and the `X-RateLimit-*` of the tightest of a request's `decisions`."""
    limits, others = decision.headers, []
    if len(decisions) > 1 and (described := list(filter(_of_tightest, decisions))):
        # The tightest may lack a header that another limit has put there.
        others = [name.encode() for one in described for name in _of_tightest(one)]
        tightest = _of_tightest(min(reversed(described), key=_room))
        limits = {name: value for name, value in limits.items() if not name.startswith(TIGHTEST)} | tightest
    ours = {name.encode(): value.encode() for name, value in limits.items()}
    replaced = {*ours, *others}.difference(LISTS)
    kept = [(name, value) for name, value in start.get("headers") or () if name.lower() not in replaced]
    return {**start, "headers": [*kept, *ours.items()]}


def _of_tightest(decision: Decision) -> dict[str, str]:
    return {name: value for name, value in decision.headers.items() if name.startswith(TIGHTEST)}


def _room(decision: Decision) -> tuple[bool, float, int]:
    """A denial has the least. While Redis is away, what is left may be unknown."""
    family = "x-ratelimit" if "x-ratelimit-limit" in decision.headers else "ratelimit"
    left = _number(decision, f"{family}-remaining")
    return decision.allowed, math.inf if left is None else left, -(_number(decision, f"{family}-reset") or 0)


def _number(decision: Decision, header: str) -> int | None:
    value = decision.headers.get(header, "")
    return int(value) if value.isdecimal() else None
