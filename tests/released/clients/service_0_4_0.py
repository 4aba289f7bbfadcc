"""A program for the client of 0.4.0. It uses 200 of acme's calls. Add to it, and change nothing."""

import asyncio
import socket
import threading
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress

import stage
from quorate import AsyncClient, Client
from quorate.asgi import QuorateMiddleware, Receive, Scope, Send

ACME = {"customer": "acme"}
DEAD = socket.socket()
DEAD.bind(("127.0.0.1", 0))
URLS = [f"https://127.0.0.1:{DEAD.getsockname()[1]}", stage.URL]


def call_from_threads(client: Client) -> None:
    with ThreadPoolExecutor(20) as threads:
        for decision in threads.map(lambda _: client.check("api", ACME), range(50)):
            assert decision.allowed and decision.url == stage.URL, decision
    loose = client.check("api", {"customer": 7, "paid": True, "plan": None})
    assert loose.request["attributes"] == {"customer": "7", "paid": "true"}, loose.request


def settle_permits(client: Client) -> None:
    with client.hold("llm", ACME) as permit:
        assert "receipt" in permit.decision.answer and client.settle(permit.decision, {"tokens": 40})
    assert client.check("llm", ACME, costs={"tokens": 0}).limits[0]["remaining"] == 960
    # No policy of this domain names a cost, so the charge stays.
    with client.hold("api", ACME, cost=10) as permit:
        assert client.settle(permit.decision, {"tokens": 40})


def wait(client: Client) -> None:
    assert all(client.wait("paced", ACME, within=30).allowed for _ in range(3))
    assert client.wait("paced", ACME, within=30, cost=2).status == 429
    (cancel := threading.Event()).set()
    with suppress(CancelledError):
        raise AssertionError(client.wait("paced", ACME, within=30, cancel=cancel))


async def application(scope: Scope, _: Receive, send: Send) -> None:
    assert scope["state"]["quorate"].held
    is_http = scope["type"] == "http"
    await send({"type": "http.response.start", "status": 200} if is_http else {"type": "websocket.accept"})


async def values(_: Scope) -> dict[str, str | None]:
    return {**ACME, "plan": None}


async def serve(client: AsyncClient) -> None:
    app = QuorateMiddleware(application, client=client, domain="api", attributes=values)
    for answer in await asyncio.gather(*(stage.visit(app, "/") for _ in range(140))):
        assert answer["status"] == 200 and b"ratelimit" in dict(answer["headers"]), answer
    app = QuorateMiddleware(application, client=client, domain="streams", attributes=values, websockets=True)
    assert (await stage.visit(app, "/", "websocket"))["type"] == "websocket.accept"
    async with client.hold("streams", ACME):
        assert (await stage.visit(app, "/", "websocket"))["type"] == "websocket.close"


async def take_turns(client: AsyncClient) -> None:
    for decision in await asyncio.gather(*(client.wait("paced", ACME, within=30) for _ in range(5))):
        assert decision.allowed and decision.decided, decision


stage.await_the_daemon()
with stage.first_address(is_silent=False):
    with Client(URLS, on_failure="closed", timeout=60, tls=stage.trust()) as blocking:
        call_from_threads(blocking)
        settle_permits(blocking)
        wait(blocking)
    shared = AsyncClient(URLS, on_failure="closed", timeout=60, tls=stage.trust())
    asyncio.run(serve(shared))
    asyncio.run(take_turns(shared))
