"""A program for the client of 0.6.0. It uses 200 of acme's calls. Add to it, and change nothing."""

import asyncio
from contextlib import suppress

import stage
from quorate import AsyncClient, Client, asgi
from quorate.asgi import Receive, Scope, Send

ACME = {"customer": "acme"}
OPTIONS = {"on_failure": "closed", "timeout": 60, "tls": stage.trust()}


def tokens_used(customer: str) -> int:
    body = {"domain": "llm", "attributes": {"customer": customer}, "costs": {"tokens": 0}}
    return 1000 - stage.post("/v1/check", body)[1]["limits"][0]["remaining"]


def meter(client: Client) -> None:
    with client.begin("llm", ACME, costs={"tokens": 400}) as call:
        assert call.decision.allowed and call.held and tokens_used("acme") == 400, call.decision
        call.add({"tokens": 30})
        call.add({"tokens": 20})
        assert call.used == {"tokens": 50}, call.used
    assert not call.held and tokens_used("acme") == 50

    above = client.begin("llm", ACME, costs={"tokens": 10})
    above.set({"tokens": 70})
    assert above.end() and tokens_used("acme") == 120
    refunded = client.begin("llm", ACME, costs={"tokens": 300})
    refunded.add({"tokens": 5})
    assert refunded.refund() and tokens_used("acme") == 120
    assert client.begin("llm", ACME, costs={"tokens": 900}).decision.status == 429


def repeat(client: Client) -> None:
    for _ in range(2):
        assert client.check("api", ACME, cost=60, id="job-1").request["id"] == "job-1"
        assert client.report("api", ACME, cost=40, id="job-2")
    assert client.report("llm", {"customer": "debtor"}, costs={"tokens": 1500})
    assert not client.check("llm", {"customer": "debtor"}, costs={"tokens": 1}).allowed


async def application(scope: Scope, _: Receive, send: Send) -> None:
    estimate = 2000 if scope["path"] == "/large" else 8
    call = await asgi.begin(scope, "llm", {"customer": "globex"}, costs={"tokens": estimate})
    call.add({"tokens": 3})
    if scope["path"] == "/raise":
        raise LookupError
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body"})


async def bill_streams(client: AsyncClient) -> None:
    app = asgi.MeteringMiddleware(application, client=client)
    answers = await asyncio.gather(*(stage.visit(app, "/") for _ in range(100)))
    assert [answer["status"] for answer in answers] == [200] * 100, answers
    assert b"ratelimit" in dict(answers[0]["headers"]), answers[0]
    assert (await stage.visit(app, "/large"))["status"] == 429
    with suppress(LookupError):
        raise AssertionError(await stage.visit(app, "/raise"))
    assert tokens_used("globex") == 303


async def hold_a_permit(client: AsyncClient) -> None:
    async with await client.begin("streams", ACME, costs={"tokens": 1}) as call:
        assert call.held and not (await client.check("streams", ACME)).allowed, call.decision
    async with client.hold("streams", ACME) as permit:
        assert permit.decision.allowed, permit.decision
    assert await client.report("api", ACME, cost=100)


stage.await_the_daemon()
with Client(stage.URL, **OPTIONS) as blocking:
    meter(blocking)
    repeat(blocking)
shared = AsyncClient(stage.URL, **OPTIONS)
asyncio.run(bill_streams(shared))
asyncio.run(hold_a_permit(shared))
