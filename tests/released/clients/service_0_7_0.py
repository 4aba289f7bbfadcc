"""A program for the client of 0.7.0. It uses 300 of acme's tokens and 200 calls. Add to it, and change nothing."""

import asyncio
import json
import logging
import os
import socket
import threading
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from logging.handlers import BufferingHandler

import stage
from quorate import AsyncBackOffice, AsyncClient, BackOffice, Client, Decision, Expiring, QuorateError, asgi
from quorate.asgi import App, Message, QuorateMiddleware, Receive, Scope, Send
from stage import HANG

ACME, OTHER = {"customer": "acme"}, {"customer": "other"}
OPTIONS = {"on_failure": "closed", "timeout": HANG, "tls": stage.trust()}


def used(domain: str, customer: str) -> int:
    body = {"domain": domain, "attributes": {"customer": customer}, "cost": 0, "costs": {"tokens": 0}}
    return 1000 - stage.post("/v1/check", body)[1]["limits"][0]["remaining"]


def call_by_address() -> None:
    url, tls = f"https://127.0.0.1:{stage.PORT}", stage.trust()
    assert not Client(url, on_failure="closed", tls=tls).check("api", OTHER).decided
    tls.check_hostname = False
    assert Client(url, on_failure="open", timeout=HANG, tls=tls).check("api", OTHER).decided
    assert asyncio.run(AsyncClient(url, on_failure="open", timeout=HANG, tls=tls).check("api", OTHER)).decided


def pass_a_silent_address() -> None:
    # The blocking client waits for that address for half of this time.
    options = OPTIONS | {"timeout": 20}
    with stage.first_address(is_silent=True), Client(stage.URL, **options) as client:
        assert all(client.check("api", OTHER).decided for _ in range(3))
        assert asyncio.run(AsyncClient(stage.URL, **options).check("api", OTHER)).decided


def pass_a_dead_region() -> None:
    with socket.socket() as dead, stage.first_address(is_silent=False):
        dead.bind(("127.0.0.1", 0))
        urls = [f"https://127.0.0.1:{dead.getsockname()[1]}", stage.URL]
        with Client(urls, **OPTIONS) as client, ThreadPoolExecutor(20) as threads:
            for decision in threads.map(lambda _: client.check("api", ACME), range(50)):
                assert decision.allowed and decision.url == stage.URL, decision
        assert asyncio.run(AsyncClient(urls, **OPTIONS).check("api", OTHER)).url == stage.URL


def charge(client: Client) -> None:
    estimate = client.check("llm", ACME, costs={"tokens": 600})
    assert estimate.allowed and estimate.decided and estimate.limits[0]["remaining"] == 400, estimate
    denial = client.check("llm", ACME, costs={"tokens": 600})
    assert not denial.allowed and denial.status == 429 and "retry-after" in denial.headers, denial
    for _ in range(2):
        assert client.settle(estimate, {"tokens": 250})
    loose = client.check("api", {"customer": 7, "paid": True, "plan": None})
    assert loose.request["attributes"] == {"customer": "7", "paid": "true"}, loose.request


def hold(client: Client) -> None:
    for _ in range(2):
        with client.hold("streams", ACME) as first, client.hold("streams", ACME) as second:
            assert first.held and not second.held, (first.decision, second.decision)
    with client.hold("llm", {"customer": "holder"}) as permit:
        assert "receipt" in permit.decision.answer and client.settle(permit.decision, {"tokens": 40})
    assert used("llm", "holder") == 40
    # No policy of this domain names a cost, so the charge stays.
    with client.hold("api", ACME, cost=10) as permit:
        assert client.settle(permit.decision, {"tokens": 40})
    with client.hold("api", ACME, cost=7) as permit:
        status, answer = stage.post("/v1/settle", {"receipt": permit.decision.answer["receipt"], "cost": 0})
        assert status == 200 and answer["settled"], answer


def wait(client: Client) -> None:
    assert all(client.wait("paced", ACME, within=HANG).allowed for _ in range(3))
    assert client.wait("paced", ACME, within=HANG, cost=2).status == 429
    (cancel := threading.Event()).set()
    with suppress(CancelledError):
        raise AssertionError(client.wait("paced", ACME, within=HANG, cancel=cancel))


def make_mistakes(client: Client) -> None:
    try:
        client.check("", ACME)
    except QuorateError as error:
        assert error.status == 400, error
    else:
        raise AssertionError("an empty domain is not refused")
    logging.getLogger("quorate").addHandler(warnings := BufferingHandler(10))
    assert all(client.check("api", {"costumer": name}).allowed for name in ("acme", "globex"))
    assert ["costumer" in record.getMessage() for record in warnings.buffer] == [True], warnings.buffer


def meter(client: Client) -> None:
    hooli = {"customer": "hooli"}
    with client.begin("llm", hooli, costs={"tokens": 400}) as call:
        assert call.decision.allowed and call.held and used("llm", "hooli") == 400, call.decision
        call.add({"tokens": 30})
        call.add({"tokens": 20})
        assert call.used == {"tokens": 50}, call.used
    assert not call.held and used("llm", "hooli") == 50

    above = client.begin("llm", hooli, costs={"tokens": 10})
    above.set({"tokens": 70})
    assert above.end() and used("llm", "hooli") == 120
    refunded = client.begin("llm", hooli, costs={"tokens": 300})
    refunded.add({"tokens": 5})
    assert refunded.refund() and used("llm", "hooli") == 120
    assert client.begin("llm", hooli, costs={"tokens": 900}).decision.status == 429


def repeat(client: Client) -> None:
    for _ in range(2):
        assert client.check("api", {"customer": "jobs"}, cost=60, id="job-1").request["id"] == "job-1"
        assert client.report("api", {"customer": "jobs"}, cost=40, id="job-2")
    assert used("api", "jobs") == 100
    assert client.report("llm", {"customer": "debtor"}, costs={"tokens": 1500})
    assert not client.check("llm", {"customer": "debtor"}, costs={"tokens": 1}).allowed


def pause(client: Client) -> None:
    assert client.pause("provider", ACME, seconds=3600) and not client.pause("api", ACME, seconds=3600)
    denial = client.check("provider", ACME)
    assert denial.status == 429 and denial.limits[0]["reason"] == "paused", denial


def choose_receipts() -> None:
    initech = {"customer": "initech"}
    for receipt in ("always", "never"):
        with Client(stage.URL, **OPTIONS, receipt=receipt) as client:
            decision = client.check("api", initech, cost=30)
            assert decision.allowed and ("receipt" in decision.answer) == (receipt == "always"), decision
            assert client.refund(decision) and used("api", "initech") == 0
    with Client(stage.URL, **OPTIONS, receipt="named_costs") as client:
        estimate = client.check("llm", initech, costs={"tokens": 200})
        assert "receipt" in estimate.answer and client.settle(estimate, {"tokens": 40}), estimate
        assert used("llm", "initech") == 40 and "receipt" not in client.check("api", initech).answer


def sell(office: BackOffice, client: Client) -> None:
    stark, expires = {"customer": "stark"}, datetime.now(UTC).replace(microsecond=0) + timedelta(days=30)
    assert office.customer("stark") is None
    office.set_customer("stark", plan="pro", reason="signed up")
    customer = office.customer("stark")
    assert customer.plan == "pro" and customer.in_force["plan"] == {"quota": 200}, customer
    for _ in range(2):
        assert office.top_up("credit", stark, amount=500, id="invoice-1").limit == 500
    gift = office.top_up("credit", stark, amount=300, id="gift-1", expires=expires)
    assert gift.limit == 800 and gift.expiring == (Expiring(amount=300, expires=expires),), gift

    assert client.wait("sold", stark, within=HANG, cost=250).allowed
    stage.until(lambda: {row.policy: row.used for row in office.usage(customer="stark")} == {"plan": 200, "credit": 50})
    credit = next(balance for balance in office.balances("stark") if balance.policy == "credit")
    assert (credit.limit, credit.used, credit.debt, credit.expired) == (800, 50, 0, 0), credit
    assert credit.expiring == (Expiring(amount=250, expires=expires),), credit


async def read_the_books() -> None:
    async with AsyncBackOffice(stage.ADMIN_URL, timeout=HANG) as office:
        await office.set_customer("stark", limits={"plan": 400})
        assert (await office.customer("stark")).limits == {"plan": {"quota": 400}}
        rows = office.usage(customer="stark", page_size=1)
        assert sorted([row.used async for row in rows]) == [50, 200] and not rows.gaps


async def application(scope: Scope, _: Receive, send: Send) -> None:
    assert scope["state"]["quorate"].held
    if scope["type"] == "websocket":
        return await send({"type": "websocket.accept"})
    if scope["path"] == "/raise":
        raise LookupError
    await send({"type": "http.response.start", "status": 502 if scope["path"] == "/fail" else 200})


async def values(_: Scope) -> dict[str, str | None]:
    return {**ACME, "plan": None}


async def serve(client: AsyncClient) -> None:
    app = QuorateMiddleware(application, client=client, domain="api", attributes=values, refund_failures=True)
    paths, before = ["/", "/", "/fail"] * 70, len(os.listdir("/dev/fd"))
    for path, answer in zip(paths, await asyncio.gather(*(stage.visit(app, path) for path in paths)), strict=True):
        assert answer["status"] == (200 if path == "/" else 502) and b"ratelimit" in dict(answer["headers"]), answer
    assert (kept := len(os.listdir("/dev/fd")) - before) <= 100, kept
    with suppress(LookupError):
        raise AssertionError(await stage.visit(app, "/raise"))
    assert await client.refund(await client.check("api", ACME, cost=7))


def ask_to_pay(_: Scope, decision: Decision) -> App:
    async def answer(_: Scope, __: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 402 if decision.status == 429 else 500})

    return answer


async def deny(client: AsyncClient) -> None:
    sent: list[Message] = []

    async def receive() -> Message:
        return {"type": "http.request"}

    async def send(message: Message) -> None:
        sent.append(message)

    streams = {"client": client, "domain": "streams", "attributes": lambda _: ACME}
    sockets = QuorateMiddleware(application, **streams, websockets=True)
    assert (await stage.visit(sockets, "/", "websocket"))["type"] == "websocket.accept"
    async with client.hold("streams", ACME):
        assert (await stage.visit(sockets, "/", "websocket"))["type"] == "websocket.close"
        own = await stage.visit(QuorateMiddleware(application, **streams, on_denied=ask_to_pay), "/")
        await QuorateMiddleware(application, **streams)({"type": "http", "path": "/", "headers": []}, receive, send)
    assert own["status"] == 402 and b"ratelimit" in dict(own["headers"]), own
    assert dict(sent[0]["headers"])[b"content-type"] == b"application/problem+json", sent
    assert json.loads(sent[1]["body"])["status"] == sent[0]["status"] == 429, sent

    assert await client.report("explained", ACME, cost=600)
    explanation = (await client.check("explained", ACME, cost=700)).explanation
    assert (explanation["policy"], explanation["cost"], explanation["remaining"]) == ("money", 700, 400), explanation
    assert "$7.00" in explanation["detail"], explanation


async def chat(scope: Scope, _: Receive, send: Send) -> None:
    estimate = 2000 if scope["path"] == "/large" else 8
    call = await asgi.begin(scope, "llm", {"customer": "globex"}, costs={"tokens": estimate})
    call.add({"tokens": 3})
    if scope["path"] == "/raise":
        raise LookupError
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body"})


async def bill_streams(client: AsyncClient) -> None:
    app = asgi.MeteringMiddleware(chat, client=client)
    answers = await asyncio.gather(*(stage.visit(app, "/") for _ in range(100)))
    assert [answer["status"] for answer in answers] == [200] * 100, answers
    assert b"ratelimit" in dict(answers[0]["headers"]), answers[0]
    assert (await stage.visit(app, "/large"))["status"] == 429
    with suppress(LookupError):
        raise AssertionError(await stage.visit(app, "/raise"))
    assert used("llm", "globex") == 303
    async with await client.begin("streams", ACME, costs={"tokens": 1}) as call:
        assert call.held and not (await client.check("streams", ACME)).allowed, call.decision
    async with client.hold("streams", ACME) as permit:
        assert permit.decision.allowed, permit.decision


async def take_turns() -> None:
    async with AsyncClient(stage.URL, **OPTIONS) as client:
        for decision in await asyncio.gather(*(client.wait("paced", ACME, within=HANG) for _ in range(5))):
            assert decision.allowed and decision.decided, decision
        assert await client.settle(await client.check("llm", ACME, costs={"tokens": 10}), {"tokens": 50})
        assert await client.pause("provider", OTHER, seconds=1)


stage.await_the_daemon()
call_by_address()
pass_a_silent_address()
pass_a_dead_region()
choose_receipts()
with Client(stage.URL, **OPTIONS) as blocking, BackOffice(stage.ADMIN_URL, timeout=HANG) as back_office:
    for part in (charge, hold, wait, make_mistakes, meter, repeat, pause):
        part(blocking)
    sell(back_office, blocking)
asyncio.run(read_the_books())
asyncio.run(take_turns())
# One client serves several event loops.
shared = AsyncClient(stage.URL, **OPTIONS)
for coroutine in (serve, deny, bill_streams):
    asyncio.run(coroutine(shared))
