"""Calls that are made together travel together, and each still ends as it would have alone."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from threading import Event
from typing import Any

import pytest
from processes import eventually
from quorate import AsyncClient, Client, Decision, QuorateError, aio_http, batches, scheduler, wakeups
from quorate.outcome import Outcome
from scripted_region import Answer, Json, ScriptedRegion
from support import Regions

ALLOWED: Json = {"allowed": True, "limits": [{"policy": "any"}]}
Work = Callable[[AsyncClient], Awaitable[Any]]


@pytest.fixture
def region() -> Iterator[ScriptedRegion]:
    with ScriptedRegion() as region:
        region.start()
        yield region


def run(url: str | list[str], work: Work, **options: Any) -> Any:
    async def with_client() -> Any:
        async with AsyncClient(url, **{"on_failure": "closed", "timeout": 60} | options) as client:
            return await work(client)

    return asyncio.run(with_client())


def start(client: AsyncClient, count: int) -> list[asyncio.Task[Decision]]:
    """The id of each is its number. On a quiet loop the first goes at once, and the others make a batch."""
    return [asyncio.create_task(client.check("llm", {"customer": "a"}, id=str(number))) for number in range(count)]


def checks(count: int) -> Work:
    return lambda client: asyncio.gather(*start(client, count))


def ids(bodies: list[Json]) -> list[int]:
    return [int(body["id"]) for body in bodies]


def batched(region: ScriptedRegion) -> list[list[int]]:
    return sorted(ids(items) for _, items in region.batches)


def answering(*statuses: int) -> Callable[[Json], Answer]:
    return lambda _: (200, {"answers": [ALLOWED | {"status": status, "headers": {}} for status in statuses]})


async def until(holds: Callable[[], object]) -> None:
    await asyncio.to_thread(eventually, holds)


def test_answers_are_those_of_single_calls(regions: Regions, customer: str) -> None:
    async def work(client: AsyncClient) -> list[list[Decision]]:
        alone = [await client.check("three", {"customer": f"{customer}-alone"}) for _ in range(5)]
        together = [client.check("three", {"customer": customer}) for _ in range(5)]
        return [alone, (await asyncio.gather(client.check("staff", {"customer": "first"}), *together))[1:]]

    def essence(one: Decision) -> object:
        left = one.headers["x-ratelimit-remaining"], one.limits[0]["remaining"]
        return one.allowed, one.status, one.decided, left, set(one.headers), set(one.answer), set(one.limits[0])

    alone, together = run(regions.links[0].url, work)
    together.sort(key=lambda one: (one.status, -one.limits[0]["remaining"]))
    assert [one.status for one in together] == [200, 200, 200, 429, 429] and regions.links[0].batches == 1
    assert list(map(essence, together)) == list(map(essence, alone))


def test_each_call_gets_its_own_answer(regions: Regions, customer: str) -> None:
    async def work(client: AsyncClient) -> list[Decision]:
        return await asyncio.gather(*(client.check("crowd", {"customer": f"{customer}-{n}"}, cost=n) for n in costs))

    costs = range(1, 100)
    assert [one.limits[0]["used"] for one in run(regions.links[0].url, work)] == list(costs)
    assert regions.links[0].batches >= 2


def test_a_bad_call_spoils_no_other(regions: Regions, customer: str) -> None:
    async def work(client: AsyncClient) -> list[Any]:
        costs = [1, 1, math.nan, 1, object(), 1, "many", 1]
        calls = [client.check("crowd", {"customer": customer}, cost=cost) for cost in costs]
        calls.append(client.check("crowd", {"customer": "a" * 70_000}))
        return [*await asyncio.gather(*calls, return_exceptions=True), *await checks(3)(client)]

    results = [getattr(one, "status", type(one)) for one in run(regions.links[0].url, work, on_failure="open")]
    assert results == [200, 200, 400, 200, TypeError, 200, 400, 200, 413, 200, 200, 200]
    assert regions.links[0].batches == 2
    eventually(lambda: regions.used("crowd", customer) == 5)


@pytest.mark.parametrize("losses", [0, 2])
def test_metered_calls_and_reports_are_billed_exactly(regions: Regions, customer: str, losses: int) -> None:
    async def work(client: AsyncClient) -> list[bool]:
        link.losses = losses
        calls = await asyncio.gather(*(client.begin("chat", values, costs={"tokens": 4000}) for _ in range(40)))
        for number, call in enumerate(calls):
            call.add({"tokens": number})
        link.losses = losses
        reports = [client.report("chat", values, costs={"tokens": 1000}) for _ in range(40)]
        return await asyncio.gather(*reports, *(call.end() for call in calls))

    link, values = regions.links[0], {"customer": customer}
    assert all(run(link.url, work)) and link.batches and not link.losses
    eventually(lambda: regions.chats(customer) == (40, sum(range(40)) + 40_000, 0))


def test_work_without_permits_needs_no_release(regions: Regions, customer: str) -> None:
    async def work(client: AsyncClient) -> None:
        async with client.hold("metered", values) as permit:
            assert permit.held
        assert not permit.held and await (await client.begin("metered", values, costs={"tokens": 9})).end()

    link, values = regions.links[0], {"customer": customer}
    run(link.url, work)
    with Client(link.url, on_failure="closed", timeout=60) as client, client.hold("metered", values) as permit:
        assert permit.held
    assert not permit.held and link.calls == 4, "three acquisitions and a settlement"


def test_a_call_that_is_alone_goes_alone(region: ScriptedRegion) -> None:
    async def work(client: AsyncClient) -> None:
        await checks(3)(client)
        for _ in range(3):
            await checks(1)(client)

    run(region.url, work, receipt="never")
    assert [path for path, _ in region.batches] == ["/v1/checks?receipt=never&stall_ms=10"]
    assert len(region.got("check")) == 6


def test_batches_have_limits(region: ScriptedRegion) -> None:
    run(region.url, checks(131))
    assert batched(region) == [list(range(1, 65)), list(range(65, 129)), [129, 130]]
    region.batches.clear()
    run(region.url, lambda client: asyncio.gather(*(client.check("llm", {"a": "a" * 60_000}) for _ in range(21))))
    assert [len(items) for _, items in region.batches] == [5] * 4


def test_many_calls_on_a_quiet_loop_travel_in_two_halves(region: ScriptedRegion) -> None:
    async def work(client: AsyncClient) -> None:
        await checks(3)(client)
        region.batches.clear()
        await checks(32)(client)

    run(region.url, work)
    assert batched(region) == [list(range(16)), list(range(16, 32))]


def test_a_flood_waits_in_its_own_process(region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch) -> None:
    def slowly(body: Json) -> Answer:
        busy.append(body)
        time.sleep(0.05)
        crowds.append(len(busy))
        busy.remove(body)
        return answering(*[200] * batches.ITEMS_MAX)(body)

    busy: list[Json] = []
    crowds: list[int] = []
    monkeypatch.setattr(aio_http, "FULL_BATCHES_MAX", 2)
    region.answers["checks"] = slowly
    assert all(one.allowed for one in run(region.url, checks(1 + 8 * batches.ITEMS_MAX)))
    assert len(crowds) == 8 and max(crowds) <= 2


def test_a_check_that_waits_for_a_lease_holds_up_no_other(region: ScriptedRegion) -> None:
    async def work(client: AsyncClient) -> Decision:
        *others, waiting = start(client, 4)
        assert all(one.allowed for one in await asyncio.gather(*others))
        await until(lambda: 3 in ids(region.got("check")))
        assert not waiting.done()
        lease.set()
        return await waiting

    lease = Event()
    region.answers["checks"] = answering(200, 200, 425)
    region.answers["check"] = lambda body: (200, ALLOWED) if body["id"] != "3" or lease.wait(60) else None
    assert run(region.url, work).allowed and sorted(ids(region.got("check"))) == [0, 3]


def test_what_comes_back_unfinished_keeps_its_retries(region: ScriptedRegion, caplog: pytest.LogCaptureFixture) -> None:
    def uncharged(body: Json) -> Answer:
        is_late = ids(region.got("check")).count(2) == 3
        return (503, {"allowed": False}) if body["id"] == "2" and not is_late else (200, ALLOWED)

    region.answers = {"checks": answering(425, 425), "check": uncharged}
    assert [one.allowed for one in run(region.url, checks(3))] == [True] * 3
    assert batched(region) == [[1, 2]] and "undone" not in caplog.text


def test_what_comes_back_unfinished_is_uncharged_and_may_go_to_another_region(region: ScriptedRegion) -> None:
    region.answers["checks"] = answering(200, 425)
    region.answers["check"] = lambda body: (503, {"allowed": False}) if body.get("id") == "2" else (200, ALLOWED)
    with ScriptedRegion() as other:
        other.start()
        decisions = run([region.url, other.url], checks(3))
    assert [(one.allowed, one.url) for one in decisions] == [(True, region.url), (True, region.url), (True, other.url)]


@pytest.mark.parametrize("status", [307, 403, 404, 413, 429])
def test_a_region_that_refuses_a_batch_gets_single_calls_for_a_while(
    region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    async def twice(client: AsyncClient) -> list[Decision]:
        return await checks(4)(client) + await checks(4)(client)

    region.answers["checks"] = lambda _: (status, {"detail": "no such path"})
    assert all(one.allowed for one in run(region.url, twice))
    assert len(region.batches) == 1 and len(region.got("check")) == 8
    monkeypatch.setattr(batches, "REFUSAL_LIFE", 0)
    assert all(one.allowed for one in run(region.url, twice)) and len(region.batches) >= 3


@pytest.mark.parametrize(
    "failure",
    [None, (502, {}), (200, {}), (200, {"answers": [ALLOWED | {"status": 200}]}), (200, {"answers": [7, {}, None]})],
)
def test_a_lost_batch_is_repeated_with_its_ids_in_its_region(region: ScriptedRegion, failure: Answer) -> None:
    def fail_once(_: Json) -> Answer:
        del region.answers["checks"]
        return failure

    region.answers["checks"] = fail_once
    with ScriptedRegion() as other:
        other.start()
        assert all(one.allowed and one.url == region.url for one in run([region.url, other.url], checks(4)))
        assert not other.got("check") and sorted(ids(region.got("check"))) == [0, 1, 2, 3]


def test_a_batch_that_was_never_sent_goes_to_the_next_region(region: ScriptedRegion) -> None:
    with ScriptedRegion() as absent:
        assert all(one.allowed for one in run([absent.url, region.url], checks(4)))
    assert sorted(ids(region.got("check"))) == [0, 1, 2, 3]


def test_a_batch_that_hangs_fails_open_and_is_replayed(region: ScriptedRegion) -> None:
    async def work(client: AsyncClient) -> list[Decision]:
        decisions = await checks(4)(client)
        region.answers.clear()
        region.requests.clear()
        await until(lambda: set(ids(region.got("check"))) == {0, 1, 2, 3})
        return decisions

    over = Event()
    region.answers["checks"] = region.answers["check"] = lambda _: (503, {}) if over.wait(60) else None
    try:
        assert all(one.allowed and not one.decided for one in run(region.url, work, on_failure="open", timeout=2))
    finally:
        over.set()
    assert not region.got("report")


@pytest.mark.parametrize("cancelled", [1, 2], ids=["the first", "another"])
@pytest.mark.parametrize("is_sent", [False, True])
def test_a_cancelled_call_takes_no_other_with_it(region: ScriptedRegion, cancelled: int, is_sent: bool) -> None:
    async def work(client: AsyncClient) -> list[Decision]:
        tasks = start(client, 5)
        await (until(lambda: region.batches) if is_sent else asyncio.sleep(0))
        tasks.pop(cancelled).cancel()
        has_left.set()
        return await asyncio.gather(*tasks)

    has_left = Event()
    region.answers["check"] = lambda _: (200, ALLOWED) if has_left.wait(60) else None
    assert all(one.allowed for one in run(region.url, work))
    assert batched(region) == [[number for number in range(1, 5) if is_sent or number != cancelled]]


def test_calls_that_a_stalled_loop_could_not_send_are_denied(region: ScriptedRegion) -> None:
    async def work(client: AsyncClient) -> list[Decision]:
        tasks = start(client, 4)
        await asyncio.sleep(0)
        time.sleep(0.6)
        return await asyncio.gather(*tasks[1:])

    assert [one.status for one in run(region.url, work, on_failure="open", timeout=0.5)] == [503] * 3
    assert not region.batches


def test_a_loop_that_ends_settles_the_calls_of_a_batch_on_its_way(region: ScriptedRegion) -> None:
    async def leave() -> None:
        begun = [client.begin("llm", {"customer": "a"}, costs={"tokens": 9}, id=str(number)) for number in range(4)]
        tasks.extend(map(asyncio.create_task, begun))
        await until(lambda: region.batches)
        has_left.set()

    def admit(body: Json) -> Answer:
        return (200, ALLOWED | {"receipt": body["id"]}) if has_left.wait(60) else None

    client, tasks, has_left = AsyncClient(region.url, on_failure="closed", timeout=60), [], Event()
    region.answers["acquire"] = admit
    asyncio.run(leave())
    assert sorted(body["receipt"] for body in region.got("settle")) == ["0", "1", "2", "3"]


@pytest.fixture
def queued(region: ScriptedRegion, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[Any]]:
    """Makes calls while the client's only thread is busy, and gives their results."""

    def results(make: Callable[[AsyncClient], Awaitable[list[Awaitable[bool]]]]) -> list[Any]:
        async def work(client: AsyncClient) -> list[Any]:
            calls = await make(client)
            first = asyncio.create_task(client.settle(await client.check("llm", {"a": "a"}, id="first"), {}))
            await until(lambda: region.got("settle"))
            ends = asyncio.gather(*calls, return_exceptions=True)
            await asyncio.sleep(0)
            is_free.set()
            await first
            return await ends

        return run(region.url, work)

    def settle(body: Json) -> Answer:
        return (409 if body["costs"] == {"tokens": 13} else 200, {"detail": "-"}) if is_free.wait(60) else None

    is_free, region.answers["settle"] = Event(), settle
    monkeypatch.setattr(scheduler, "THREADS_MAX", 1)
    return results


async def settlements(client: AsyncClient) -> list[Awaitable[bool]]:
    return [client.settle(decision, {"tokens": 12 + number}) for number, decision in enumerate(await checks(3)(client))]


def test_settlements_and_reports_that_are_queued_travel_together(region: ScriptedRegion, queued: Any) -> None:
    first, refused, last = queued(settlements)
    assert first is last is True and isinstance(refused, QuorateError) and refused.status == 409
    assert [len(items) for path, items in region.batches if "settlements" in path] == [3]


def test_outcomes_that_come_together_wake_their_callers_in_one_turn() -> None:
    async def work() -> None:
        outcomes = [Outcome() for _ in range(3)]
        first, cancelled, last = map(wakeups.awaiting, outcomes)
        cancelled.cancel()
        with wakeups.together():
            for outcome in outcomes:
                outcome.tell(outcome is outcomes[0])
                await asyncio.sleep(0)
            assert not first.done()
        assert await first and last.done() and not last.result()

    asyncio.run(work())


@pytest.mark.parametrize("answer", [lambda _: None, lambda _: (404, {}), answering(425, 425, 425)])
def test_settlements_that_a_batch_leaves_undone_go_on_alone(region: ScriptedRegion, queued: Any, answer: Any) -> None:
    region.answers["settlements"] = answer
    assert [one is True for one in queued(settlements)] == [True, False, True]
    assert Counter(body["receipt"] for body in region.got("settle")) == {f"receipt-{n}": 1 for n in ("first", 0, 1, 2)}


@pytest.mark.parametrize("is_remembered", [True, False])
def test_a_report_that_could_count_twice_travels_alone(
    region: ScriptedRegion, queued: Any, is_remembered: bool
) -> None:
    def admit(body: Json) -> Answer:
        return 200, ALLOWED | ({"receipt": "r"} if body["id"] == "first" else {"remembered": is_remembered})

    region.answers["check"] = admit
    assert queued(settlements) == [True] * 3 and len(region.got("report")) == 3
    assert any("reports" in path for path, _ in region.batches) == is_remembered
