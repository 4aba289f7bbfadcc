"""A program for the client of 0.3.0. It uses 200 of acme's calls. Add to it, and change nothing."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

import stage
from quorate import AsyncClient, Client, Permit
from quorate.asgi import QuorateMiddleware, Receive, Scope, Send

ACME, OTHER = {"customer": "acme"}, {"customer": "other"}


def refund(permit: Permit) -> None:
    status, answer = stage.post("/v1/settle", {"receipt": permit.decision.answer.get("receipt"), "cost": 0})
    assert status == 200 and answer["settled"], answer


def call_by_address() -> None:
    url, tls = f"https://127.0.0.1:{stage.PORT}", stage.trust()
    assert not Client(url, on_failure="closed", tls=tls).check("api", OTHER).decided
    tls.check_hostname = False
    assert Client(url, on_failure="open", timeout=20, tls=tls).check("api", OTHER).decided
    assert asyncio.run(AsyncClient(url, on_failure="open", timeout=20, tls=tls).check("api", OTHER)).decided


def pass_a_silent_address() -> None:
    options = {"on_failure": "open", "timeout": 4, "tls": stage.trust()}
    with stage.first_address(is_silent=True), Client(stage.URL, **options) as client:
        assert all(client.check("api", OTHER).decided for _ in range(3))
        assert asyncio.run(AsyncClient(stage.URL, **options).check("api", OTHER)).decided


def call_from_threads() -> None:
    with Client(stage.URL, on_failure="closed", timeout=60, tls=stage.trust()) as client:
        with ThreadPoolExecutor(20) as threads:
            assert all(threads.map(lambda _: client.check("api", ACME).allowed, range(60)))
        with client.hold("api", ACME, cost=7) as permit:
            refund(permit)


async def application(scope: Scope, _: Receive, send: Send) -> None:
    if fails := scope["path"] == "/fails":
        refund(scope["state"]["quorate"])
    await send({"type": "http.response.start", "status": 500 if fails else 200})


async def serve() -> None:
    async with AsyncClient(stage.URL, on_failure="closed", timeout=60, tls=stage.trust()) as client:
        app = QuorateMiddleware(application, client=client, domain="api", attributes=lambda _: ACME)
        before = len(os.listdir("/dev/fd"))
        for answer in await asyncio.gather(*(stage.visit(app, "/") for _ in range(140))):
            assert answer["status"] == 200 and b"ratelimit" in dict(answer["headers"]), answer
        assert (await stage.visit(app, "/fails"))["status"] == 500
        async with client.hold("api", ACME, cost=7) as permit:
            refund(permit)
        assert (kept := len(os.listdir("/dev/fd")) - before) <= 100, kept


stage.await_the_daemon()
call_by_address()
pass_a_silent_address()
call_from_threads()
asyncio.run(serve())
