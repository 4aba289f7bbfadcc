"""What the programs share. Their arguments are the port, admin URL and authority of a daemon named `region.test`."""

import http.client
import json
import socket
import ssl
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

PORT, ADMIN_URL, AUTHORITY = int(sys.argv[1]), sys.argv[2], sys.argv[3]
#: Seconds that only a hang takes.
HANG = 180
URL = f"https://region.test:{PORT}"
#: Those of `region.test`.
ADDRESSES = ["127.0.0.1"]
_resolve = socket.getaddrinfo


def _resolve_region(host: str | bytes, *more: Any, **options: Any) -> list[Any]:
    hosts = ADDRESSES if host in ("region.test", b"region.test") else [host]
    return [found for one in hosts for found in _resolve(one, *more, **options)]


socket.getaddrinfo = _resolve_region


def trust() -> ssl.SSLContext:
    return ssl.create_default_context(cafile=AUTHORITY)


@contextmanager
def first_address(*, is_silent: bool) -> Iterator[None]:
    """It refuses connections, or drops attempts to connect because its backlog is full."""
    with socket.socket() as listener, socket.socket() as filler:
        listener.bind(("127.0.0.2", PORT))
        if is_silent:
            listener.listen(0)
            filler.connect(listener.getsockname())
        ADDRESSES.insert(0, "127.0.0.2")
        yield
        ADDRESSES.pop(0)


def post(path: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
    connection = http.client.HTTPSConnection("region.test", PORT, context=trust(), timeout=HANG)
    connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
    with connection.getresponse() as answer:
        return answer.status, json.load(answer)


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + HANG
    while not condition():
        assert time.monotonic() < deadline, f"not within {HANG} s"
        time.sleep(0.1)


def await_the_daemon() -> None:
    def admits(domain: str) -> bool:
        return post("/v1/check", {"domain": domain, "attributes": {"customer": "first"}, "cost": 0})[0] == 200

    until(lambda: all(map(admits, ["api", "llm", "streams", "paced"])))


async def visit(app: Callable[..., Awaitable[None]], path: str, kind: str = "http") -> dict[str, Any]:
    """The first message of an ASGI application's answer."""
    sent: list[dict[str, Any]] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request" if kind == "http" else "websocket.connect"}

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    await app({"type": kind, "path": path, "headers": []}, receive, send)
    return sent[0]
