"""What the Python clients keep while Quorate is away, and what they send when it is back. No daemon runs here."""

import asyncio
import gc
import json
import pickle
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

import pytest
from both_clients import KINDS, Make, by_hand, clients_of
from fastapi import FastAPI
from processes import HTTP, eventually
from quorate import (
    AsyncClient,
    Client,
    QuorateError,
    corrections,
    metering,
    outbox,
    outbox_entry,
    regions,
    scheduler,
    tally,
    undecided,
)
from quorate.asgi import QuorateMiddleware
from scripted_region import Answer, Json, ScriptedRegion
from starlette.testclient import TestClient

ACME, ESTIMATE = {"customer": "acme"}, {"tokens": 4000}


@pytest.fixture
def region() -> Iterator[ScriptedRegion]:
    with ScriptedRegion() as region:
        yield region


@pytest.fixture(params=KINDS)
def make(request: pytest.FixtureRequest, region: ScriptedRegion) -> Iterator[Make]:
    with clients_of(request.param, region.url) as make:
        yield make
        region.answers.clear()


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The wall clock stands near the end of a minute, unless a test moves it. Retries need no pauses."""
    clock = SimpleNamespace(time=lambda: 59.0, monotonic=time.monotonic)
    monkeypatch.setattr(outbox_entry, "time", clock)
    monkeypatch.setattr(regions, "PAUSES", (0.0, 0.0, 0.0))
    return clock


def lose(_: Json) -> Answer:
    return None


def amounts(reports: list[Json]) -> list[tuple[int, Json | None]]:
    return sorted(((report["cost"], report.get("costs")) for report in reports), key=repr)


def test_a_settlement_is_kept_through_many_failures(
    make: Make, region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(outbox, "PAUSE_MAX", 0.01)
    region.start()
    region.answers["settle"] = lambda _: (503, {})
    call = (client := make()).begin("llm", ACME, costs=ESTIMATE)
    call.add({"tokens": 8})
    assert not call.end() and not client.settle(client.check("llm", ACME, costs=ESTIMATE), {"tokens": 9})
    eventually(lambda: len(region.got("settle")) > 200)
    region.answers.clear()
    client.close()
    assert {body["costs"]["tokens"] for body in region.got("settle")} == {8, 9} and not caplog.messages


def test_what_passed_is_added_up_by_kind_and_minute(make: Make, region: ScriptedRegion, clock: SimpleNamespace) -> None:
    client, began_at = make(on_failure="open"), time.monotonic()
    for _ in range(20):
        assert client.check("llm", ACME).allowed and client.check("llm", ACME, costs={"tokens": 5}).allowed
    assert client.wait("llm", ACME, within=9).allowed and not client.report("llm", ACME, cost=100)
    client.check("llm", {"customer": "other"}, cost=7)
    client.check("llm", {"customer": "asks for free"}, cost=0)
    clock.time = lambda: 119.0
    client.check("llm", ACME, cost=3)
    time.sleep(0.1)
    region.start()
    eventually(lambda: len(region.got("report")) == 4)
    assert amounts(region.got("report")) == [(121, None), (20, {"tokens": 100}), (3, None), (7, None)]
    assert all(100 <= body["age_ms"] <= (time.monotonic() - began_at) * 1000 for body in region.got("report"))


def test_calls_that_passed_are_reported_at_their_true_cost(make: Make, region: ScriptedRegion) -> None:
    client = make(on_failure="open")
    for _ in range(3):
        call = client.begin("llm", ACME, costs=ESTIMATE)
        call.add({"tokens": 8})
        assert not call.end()
    client.begin("llm", ACME, costs=ESTIMATE).refund()
    for is_estimate in False, True:
        decision = client.check("llm", ACME, costs=ESTIMATE, estimate=is_estimate)
        client.settle(decision, {"tokens": 100})
        client.settle(decision, {"tokens": 100})
    client.refund(client.check("llm", ACME, costs=ESTIMATE))
    client.check("llm", ACME, costs=ESTIMATE, estimate=True)
    client.refund(client.check("llm", {"customer": "refunded"}))
    region.start()
    client.close()
    assert amounts(region.got("report")) == [(6, {"tokens": 224})] and "estimate" not in region.got("report")[0]


def test_a_sum_in_doubt_keeps_its_id_its_content_and_its_region(make: Make, region: ScriptedRegion) -> None:
    with ScriptedRegion() as other:
        client = make([region.url, other.url], "open")
        first, _ = (client.check("llm", ACME, costs={"tokens": 50}) for _ in range(2))
        region.answers["report"] = lose
        region.start()
        eventually(lambda: region.got("report"))
        assert not client.settle(first, {"tokens": 20})
        other.start()
        sent = len(region.got("report"))
        eventually(lambda: len(region.got("report")) > sent + 3)
        region.answers.clear()
        client.close()
        *repeats, difference = region.got("report")
        assert not other.got("report") and len({body["id"] for body in repeats}) == 1
    assert amounts(repeats) == [(2, {"tokens": 100})] * len(repeats)
    assert amounts([difference]) == [(0, {"tokens": -30})] and difference["id"] != repeats[0]["id"]


def test_a_report_with_an_id_is_kept_once_and_as_it_is(make: Make, region: ScriptedRegion) -> None:
    client = make()
    assert not any(client.report("llm", ACME, cost=5, id=name) for name in ("job-1", "job-2", "job-1"))
    region.start()
    client.close()
    assert sorted((body["id"], body["cost"]) for body in region.got("report")) == [("job-1", 5), ("job-2", 5)]


def test_a_cost_that_is_refused_spoils_no_sum(make: Make, region: ScriptedRegion) -> None:
    client = make(on_failure="open")
    for cost in 1, 0.5, 2, 10**15:
        client.check("llm", ACME, cost=cost)
    region.start()
    client.close()
    assert sorted(body["cost"] for body in region.got("report")) == [0.5, 3, 10**15]


@pytest.mark.parametrize(
    ("status", "reason", "reports", "warnings"),
    [(200, "ok", 0, 0), (409, "ok", 0, 0), (429, "over_limit", 1, 0), (429, "paused", 0, 1)],
)
def test_the_id_of_a_check_settles_its_doubt(
    make: Make, region: ScriptedRegion, caplog: pytest.LogCaptureFixture, status: int, reason: str, reports: int,
    warnings: int,
) -> None:
    region.answers["check"] = lose
    region.start()
    assert not (client := make(on_failure="open")).check("llm", ACME).decided
    region.answers["check"] = lambda _: (status, {"allowed": status == 200, "limits": [{"reason": reason}]})
    client.close()
    assert len(region.got("check")) == 4 and len({body["id"] for body in region.got("check")}) == 1
    assert (len(region.got("report")), len(by_hand(caplog.text))) == (reports, warnings)


def test_a_doubt_that_outlasts_the_id_goes_to_the_customer(
    make: Make, region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(undecided, "DOUBT_MAX", 0)
    region.answers = {"check": lose, "acquire": lose}
    region.start()
    (client := make(on_failure="open")).check("llm", ACME, cost=7)
    call = client.begin("llm", ACME, costs=ESTIMATE)
    call.add({"tokens": 8})
    region.answers.clear()
    call.end()
    client.close()
    assert (len(region.got("check")), len(region.got("acquire"))) == (3, 3)
    assert amounts(region.got("report")) == [(0, {"tokens": 8})]
    assert amounts([body for _, body in by_hand(caplog.text)]) == [(7, None)] and "may have been charged" in caplog.text


def test_a_check_whose_id_may_come_again_is_replayed(make: Make, region: ScriptedRegion) -> None:
    client = make(on_failure="open")
    assert client.check("llm", ACME, id="job").allowed and client.check("llm", ACME, id="job").allowed
    region.start()
    client.close()
    assert [body["id"] for body in region.got("check")] == ["job"] and not region.got("report")


def test_a_full_store_adds_up_across_minutes_and_then_warns(
    make: Make, region: ScriptedRegion, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(outbox, "ENTRIES_MAX", 4)
    client = make(on_failure="open")
    for minute in range(5):
        clock.time = lambda minute=minute: 60 * minute + 59.0
        client.check("llm", ACME)
    for name in "abc":
        client.check("llm", {"customer": name}, cost=10)
    ((_, lost),) = by_hand(caplog.text)
    region.start()
    client.close()
    assert sorted(body["cost"] for body in region.got("report")) == [1, 4, 10, 10]
    assert (lost["attributes"], lost["cost"]) == ({"customer": "c"}, 10)


def test_large_requests_fill_the_store_sooner(
    make: Make, region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(outbox, "BYTES_MAX", 50_000)
    client = make(on_failure="open")
    for name in "abc":
        client.check("llm", {"customer": name * 10_000})
    assert len(by_hand(caplog.text)) == 1
    region.start()


def test_an_entry_that_keeps_failing_holds_up_no_other(make: Make, region: ScriptedRegion) -> None:
    client = make(on_failure="open")
    for number in range(40):
        client.check("llm", {"customer": number})
    region.answers["report"] = lambda body: (503 if int(body["attributes"]["customer"]) >= 30 else 200, {})
    region.start()
    eventually(lambda: len({body["id"] for body in region.got("report")}) == 40)


def test_giving_up_says_once_how_to_send_it_by_hand(
    make: Make, region: ScriptedRegion, caplog: pytest.LogCaptureFixture
) -> None:
    region.start()
    call = (client := make(timeout=2)).begin("llm", ACME, costs=ESTIMATE, id="call-7")
    call.add({"tokens": 8})
    region.answers["settle"] = lose
    assert not call.end() and not caplog.messages
    client.close()
    (line,) = caplog.messages
    assert line.startswith("Quorate has not confirmed the settlement") and json.dumps(ACME) in line
    assert by_hand(line) == [(f"{region.url}/v1/settle", {"receipt": "receipt-call-7", "costs": {"tokens": 8}})]


def test_a_settlement_is_given_up_when_it_can_no_longer_count(
    make: Make, region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(corrections, "AGE_MAX", 0.5)
    region.answers["settle"] = lose
    region.start()
    assert not make().begin("llm", ACME, costs=ESTIMATE).end()
    eventually(lambda: "too old" in caplog.text)


def test_a_refusal_of_what_was_kept_is_logged(
    make: Make, region: ScriptedRegion, caplog: pytest.LogCaptureFixture
) -> None:
    (client := make(on_failure="open")).check("llm", ACME, costs={"token": 9})
    region.answers["report"] = lambda _: (400, {"detail": "misspelt"})
    region.start()
    client.close()
    assert len(region.got("report")) == len(by_hand(caplog.text)) == 1 and "misspelt" in caplog.text
    with pytest.raises(QuorateError, match="misspelt"):
        client.report("llm", ACME)


def test_what_is_kept_outlasts_a_proxy_that_has_lost_its_route(
    make: Make, region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(outbox, "PAUSE_MAX", 0.01)
    assert not (client := make()).report("llm", ACME, cost=5)
    region.answers["check"] = region.answers["report"] = lambda _: (404, {})
    region.start()
    eventually(lambda: len(region.requests) > 5 or caplog.messages)
    region.answers.clear()
    region.requests.clear()
    client.close()
    assert amounts(region.got("report"))[-1:] == [(5, None)] and not caplog.messages


@pytest.mark.parametrize("ids", [(None, None), ("job", "undone")])
def test_a_refund_does_not_overtake_a_report_that_is_kept(
    make: Make, region: ScriptedRegion, clock: SimpleNamespace, ids: tuple[str | None, str | None]
) -> None:
    assert not (client := make()).report("llm", ACME, cost=100, id=ids[0])
    region.answers["report"] = lambda body: (503, {}) if body["cost"] == 100 else (200, {})
    region.start()
    clock.time = lambda: 119.0
    assert not client.report("llm", ACME, cost=-30, id=ids[1])
    assert client.report("llm", {"customer": "other"}, cost=-1)
    assert -30 not in [body["cost"] for body in region.got("report")]
    region.answers.clear()
    eventually(lambda: region.got("report")[-1]["cost"] == -30)


def test_a_refund_does_not_overtake_a_settlement_that_is_kept(make: Make, region: ScriptedRegion) -> None:
    region.answers["settle"] = lose
    region.start()
    decision = (client := make()).check("llm", ACME, costs=ESTIMATE)
    assert not client.settle(decision, {"tokens": 8}) and not client.refund(decision)
    region.answers.clear()
    client.close()
    assert all(body["costs"] == {"tokens": 8} for body in region.got("settle"))


@pytest.mark.parametrize(("is_open", "losses", "reported"), [(True, 0, 8), (False, 0, -3992), (False, 1, None)])
def test_a_forgotten_receipt_is_replaced_unless_it_may_have_been_settled(
    make: Make, region: ScriptedRegion, caplog: pytest.LogCaptureFixture, is_open: bool, losses: int,
    reported: int | None,
) -> None:
    admission = {"allowed": True, "limits": [{}], "receipt": "r"} | ({"open_ms": 60_000} if is_open else {})
    region.answers["acquire"] = lambda _: (200, admission)
    region.answers["settle"] = lambda _: (200, {"settled": False}) if len(region.got("settle")) > losses else None
    region.start()
    call = make().begin("llm", ACME, costs=ESTIMATE)
    call.add({"tokens": 8})
    assert call.end() == (not losses) and len(by_hand(caplog.text)) == losses
    assert amounts(region.got("report")) == ([(0, {"tokens": reported})] if reported else [])


def test_a_region_that_remembers_no_ids_gets_a_difference_once(
    make: Make, region: ScriptedRegion, caplog: pytest.LogCaptureFixture
) -> None:
    region.answers = {"acquire": lambda _: (200, {"allowed": True, "remembered": False}), "report": lose}
    region.start()
    assert not (client := make()).begin("llm", ACME, costs=ESTIMATE).end()
    client.close()
    assert amounts(region.got("report")) == [(0, {"tokens": -4000})] and "may have counted" in caplog.text


def test_a_call_tells_its_costs_when_they_have_changed(
    make: Make, region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tally, "PROGRESS_INTERVAL", 0.02)
    region.open_ms = 3_600_000
    region.start()
    call = make().begin("llm", ACME, costs=ESTIMATE, id="7")
    for count in 1, 2:
        time.sleep(0.2)
        call.add({"tokens": 8})
        eventually(lambda count=count: len(region.got("progress")) == count)
    assert call.end() and region.got("acquire")[0]["estimate"] is True
    assert region.got("progress") == [{"receipt": "receipt-7", "cost": 1, "costs": {"tokens": n}} for n in (8, 16)]


def test_an_ended_call_is_freed_without_a_timer_or_the_garbage_collector(
    make: Make, region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setattr(tally, "PROGRESS_INTERVAL", 3600)
    request.addfinalizer(gc.enable)
    gc.disable()
    region.start()
    call = make().begin("llm", ACME, costs=ESTIMATE)
    decision = weakref.ref(call.decision)
    assert call.end()
    del call
    eventually(lambda: decision() is None)


def test_a_silent_call_gives_signs_of_life_for_as_long_as_they_count(
    make: Make, region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tally, "PROGRESS_INTERVAL", 0.02)
    answers: list[Answer] = [(200, {"open_ms": 300}), *[(503, {})] * 3, (200, {"open_ms": 300}), (200, {"open_ms": 0})]
    region.open_ms, region.answers["progress"] = 300, lambda _: answers.pop(0)
    region.start()
    call = make().begin("llm", ACME, costs=ESTIMATE)
    eventually(lambda: not answers)
    call.add({"tokens": 8})
    time.sleep(0.3)
    assert len(region.got("progress")) == 6


@pytest.mark.parametrize("open_ms, late, settled", [(900, 0, []), (900, 2, [10]), (0, 0, [8])])
def test_a_call_that_is_left_to_lapse_is_settled_only_if_more_is_known_or_it_is_not_open(
    region: ScriptedRegion, open_ms: int, late: int, settled: list[int]
) -> None:
    async def lapse() -> None:
        async with AsyncClient(region.url, on_failure="closed") as client:
            call = await client.begin("llm", ACME, costs=ESTIMATE)
            call.add({"tokens": 8})
            assert not await metering.let_lapse(call)
            call.add({"tokens": late})
            region.answers["progress"] = lambda _: (200, {"open_ms": open_ms})

    region.answers["progress"] = lose
    region.start()
    asyncio.run(lapse())
    assert amounts(region.got("progress"))[-1] == (1, {"tokens": 8}) and not region.got("report")
    assert [body["costs"]["tokens"] for body in region.got("settle")] == settled


def test_an_outage_stops_only_the_calls_that_may_hold_permits(region: ScriptedRegion) -> None:
    others: list[Json] = [{"full_ms": 0}, {"used": 0}, {"paid": 0}, {"mode": "unlimited"}, {"mode": "exempt"}]
    admission = {"allowed": True, "lease": "handle", "receipt": "receipt", "expires_ms": 200}
    region.answers["renew"] = lose
    region.start()

    async def hold(client: Client, other: AsyncClient) -> None:
        async with other, AsyncExitStack() as stack:
            works = []
            for limits in [], others, [*others, {"mode": "split"}]:
                region.answers["acquire"] = lambda _, limits=limits: (200, admission | {"limits": limits})
                works.append(stack.enter_context(client.begin("llm", ACME, costs=ESTIMATE)))
                works.append(stack.enter_context(client.hold("llm", ACME)))
                works.append(await stack.enter_async_context(other.hold("llm", ACME)))
            await asyncio.sleep(0.3)
            assert [work.held for work in works] == [True] * 6 + [False] * 3
        assert not any(work.held for work in works)

    with Client(region.url, on_failure="closed") as client:
        asyncio.run(hold(client, AsyncClient(region.url, on_failure="closed")))


def test_open_calls_have_no_thread_or_task_of_their_own(region: ScriptedRegion) -> None:
    def threads() -> int:
        return sum(thread.name == "quorate" for thread in threading.enumerate())

    async def begin() -> None:
        async with AsyncClient(region.url, on_failure="closed") as client:
            calls.extend([await client.begin("llm", ACME, costs=ESTIMATE) for _ in range(100)])
            await asyncio.sleep(0)
            assert len(asyncio.all_tasks()) == 1 and threads() <= before + 2

    region.start()
    before = threads()
    with Client(region.url, on_failure="closed") as client:
        calls: list[Any] = [client.begin("llm", ACME, costs=ESTIMATE) for _ in range(100)]
        asyncio.run(begin())
    assert len(region.got("settle")) == 200


def test_threads_that_meet_the_end_of_an_outage_count_once(region: ScriptedRegion) -> None:
    def call(number: int) -> None:
        if number == 150:
            region.start()
        decision = client.check("llm", {"customer": number % 3}, costs={"tokens": 50})
        if not decision.decided:
            passed.append(number)
            client.settle(decision, {"tokens": 7})

    passed: list[int] = []
    with Client(region.url, on_failure="open", timeout=60) as client, ThreadPoolExecutor(8) as threads:
        list(threads.map(call, range(300)))
    reports = region.got("report")
    assert len(passed) > 100 and len({body["id"] for body in reports}) == len(reports)
    assert sum(body["cost"] for body in reports) == len(passed)
    assert sum(body["costs"]["tokens"] for body in reports) == 7 * len(passed)


def test_a_decision_that_failed_open_can_be_pickled(make: Make, region: ScriptedRegion) -> None:
    decision = pickle.loads(pickle.dumps(make(on_failure="open").check("llm", ACME, costs=ESTIMATE, estimate=True)))
    region.start()
    assert make().settle(decision, {"tokens": 8})
    eventually(lambda: amounts(region.got("report")) == [(0, {"tokens": 8}), (1, {"tokens": 0})])


def test_a_server_that_shuts_down_sends_what_its_middleware_let_pass(region: ScriptedRegion) -> None:
    app, client = FastAPI(), AsyncClient(region.url, on_failure="open", timeout=20)
    app.add_middleware(QuorateMiddleware, client=client, domain="llm", attributes=lambda _: ACME)
    with TestClient(app) as caller:
        assert caller.get("/docs").is_success
        region.start()
    assert amounts(region.got("report")) == [(1, None)]


PROGRAM = """
import asyncio, gc, os, sys, quorate
check = quorate.{kind}("{url}", on_failure="open", timeout={timeout}).check("llm", {{"customer": "acme"}}, cost=7)
check = asyncio.run(check) if asyncio.iscoroutine(check) else check
del check
gc.collect()
if not os.fork():
    sys.exit()
os.wait()
print(flush=True)
"""


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_a_process_that_exits_sends_what_it_has_kept(region: ScriptedRegion, kind: str) -> None:
    program = [sys.executable, "-c", PROGRAM.format(kind=kind, url=region.url, timeout=60)]
    with subprocess.Popen(program, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        process.stdout.readline()
        region.start()
        assert by_hand(process.communicate(timeout=60)[1]) == []
    assert amounts(region.got("report")) == [(7, None)]


def test_a_process_that_exits_in_an_outage_warns_once(region: ScriptedRegion) -> None:
    program = [sys.executable, "-c", PROGRAM.format(kind="Client", url=region.url, timeout=0.5)]
    ((url, body),) = by_hand(subprocess.run(program, capture_output=True, text=True, timeout=60).stderr)
    region.start()
    assert HTTP.post(url, json=body).is_success and region.got("report") == [body]
    assert (body["attributes"], body["cost"]) == (ACME, 7) and body["age_ms"] >= 500


def test_a_forked_process_ends_no_call_of_its_parent(region: ScriptedRegion) -> None:
    program = f"""import os, sys, time, quorate
call = quorate.Client("{region.url}", on_failure="closed").begin("llm", {ACME}, costs={ESTIMATE})
if not os.fork():
    del call
    sys.exit(time.sleep(0.5))
os.wait()
call.add({{"tokens": 8}})"""
    region.start()
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
    assert [body["costs"] for body in region.got("settle")] == [{"tokens": 8}]


def test_a_client_that_can_start_no_thread_still_sends_at_its_close(
    region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "_start", lambda _: False)
    with Client(region.url, on_failure="open", timeout=20) as client:
        call = client.begin("llm", ACME, costs=ESTIMATE)
        call.add({"tokens": 8})
        region.start()
    assert amounts(region.got("report")) == [(1, {"tokens": 8})]
