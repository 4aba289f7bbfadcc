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
    limits = {name: value for name, value in decision.headers.items() if not name.startswith(TIGHTEST)}
    described = [one for one in decisions if any(name.startswith(TIGHTEST) for name in one.headers)]
    if tightest := min(reversed(described), key=_room, default=None):
        limits |= {name: value for name, value in tightest.headers.items() if name.startswith(TIGHTEST)}
    ours = {name.encode(): value.encode() for name, value in limits.items()}
    # The tightest may lack a header that another limit has put there.
    others = {name.encode() for one in described for name in one.headers if name.startswith(TIGHTEST)}
    replaced = {*ours, *others}.difference(LISTS)
    kept = [(name, value) for name, value in start.get("headers") or () if name.lower() not in replaced]
    return {**start, "headers": [*kept, *ours.items()]}


def _room(decision: Decision) -> tuple[bool, float, int]:
    """A denial has the least. While Redis is away, what is left may be unknown."""
    family = "x-ratelimit" if "x-ratelimit-limit" in decision.headers else "ratelimit"
    left = _number(decision, f"{family}-remaining")
    return decision.allowed, math.inf if left is None else left, -(_number(decision, f"{family}-reset") or 0)


def _number(decision: Decision, header: str) -> int | None:
    value = decision.headers.get(header, "")
    return int(value) if value.isdecimal() else None
