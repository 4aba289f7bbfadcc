"""Metered calls, reports and ids of the Python clients, and settlements whose caller is cancelled."""

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import anyio
import pytest
from both_clients import KINDS, Make, clients_of
from processes import eventually
from quorate import AsyncClient, Client, QuorateError
from support import DEAD_URL, Link, Regions

ESTIMATE = {"tokens": 4000}
#: The requests and the tokens that are billed, and the permits that are held.
Books = Callable[[], tuple[int, int, int]]


@pytest.fixture(params=KINDS)
def make(request: pytest.FixtureRequest, link: Link) -> Iterator[Make]:
    with clients_of(request.param, link.url) as make:
        yield make


@pytest.fixture
def link(regions: Regions) -> Link:
    return regions.links[0]


@pytest.fixture
def values(customer: str) -> dict[str, str]:
    return {"customer": customer}


@pytest.fixture
def books(regions: Regions, customer: str) -> Books:
    return lambda: regions.chats(customer)


@pytest.mark.parametrize("receipt", ["always", "never"])
def test_a_call_ends_once(make: Make, link: Link, values: dict[str, str], books: Books, receipt: str) -> None:
    call = make(receipt=receipt).begin("chat", values, costs=ESTIMATE)
    assert call.held and books() == (1, 4000, 1)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: call.add({"tokens": 3}), range(300)))
        assert call.used == {"tokens": 900}
        assert all(threads.map(lambda _: call.end(), range(8)))
    assert call.refund() and not call.held
    assert (books(), link.calls) == ((1, 900, 0), 3)


def test_a_call_may_cost_more_than_its_estimate(make: Make, values: dict[str, str], books: Books) -> None:
    call = make().begin("chat", values, costs=ESTIMATE)
    call.add({"tokens": 70})
    call.set({"tokens": 5000})
    assert call.end() and books() == (1, 5000, 0)


@pytest.mark.parametrize("receipt", ["always", "never"])
def test_a_refund_gives_back_everything(make: Make, values: dict[str, str], books: Books, receipt: str) -> None:
    client = make(receipt=receipt)
    call = client.begin("chat", values, costs=ESTIMATE)
    call.add({"tokens": 70})
    assert call.refund() and call.end()
    call.add({"tokens": 5})
    client.close()
    assert books() == (0, 0, 0)


def test_late_costs_are_reported_together(make: Make, link: Link, values: dict[str, str], books: Books) -> None:
    call = make().begin("chat", values, costs=ESTIMATE)
    call.end()
    for _ in range(200):
        call.add({"tokens": 2})
    eventually(lambda: books() == (1, 400, 0))
    call.set({"tokens": 390})
    eventually(lambda: books() == (1, 390, 0))
    assert link.calls <= 7


def test_a_call_renews_its_permit(make: Make, link: Link, values: dict[str, str]) -> None:
    client = make()
    call = client.begin("brief", values, costs=ESTIMATE)
    time.sleep(3)
    assert call.held and not client.check("brief", values).allowed
    link.is_down = True
    eventually(lambda: not call.held)


def test_a_denied_call_takes_no_costs(make: Make, link: Link, values: dict[str, str]) -> None:
    call = make().begin("chat", values, costs={"tokens": 10**9})
    assert call.decision.status == 429 and not call.held
    with pytest.raises(ValueError, match="denied"):
        call.add({"tokens": 1})
    assert call.end() and link.calls == 1


def test_mistakes_are_refused_at_once(make: Make, values: dict[str, str], books: Books) -> None:
    client = make()
    with pytest.raises(ValueError, match="costs is empty"):
        client.begin("chat", values, costs={})
    with pytest.raises(QuorateError, match="400"):
        client.begin("", values, costs=ESTIMATE)
    call = client.begin("chat", values, costs=ESTIMATE)
    with pytest.raises(ValueError, match="no cost 'token'"):
        call.add({"tokens": 1, "token": 1})
    for cost in -1, 0.5, None, True, "1", 10**15 + 1:
        with pytest.raises(ValueError, match="whole number"):
            call.add({"tokens": cost})
    assert call.end() and books() == (1, 0, 0)


def test_a_call_that_is_dropped_ends(
    make: Make, values: dict[str, str], books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    make().begin("chat", values, costs=ESTIMATE).add({"tokens": 8})
    eventually(lambda: books() == (1, 8, 0))
    assert "dropped before its end" in caplog.text


def test_closing_the_client_ends_its_calls(make: Make, values: dict[str, str], books: Books) -> None:
    call = (client := make()).begin("chat", values, costs=ESTIMATE)
    call.add({"tokens": 8})
    client.close()
    assert books() == (1, 8, 0)


def test_an_end_outlasts_an_outage(
    make: Make, link: Link, values: dict[str, str], books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    call = make().begin("chat", values, costs=ESTIMATE)
    call.add({"tokens": 8})
    link.is_down = True
    assert not call.end() and books() == (1, 4000, 1)
    link.is_down = False
    eventually(lambda: books() == (1, 8, 0))
    assert not caplog.messages


@pytest.mark.parametrize("pause", [0, 2])
def test_a_call_that_failed_open_is_billed_once(
    make: Make, link: Link, values: dict[str, str], books: Books, pause: int
) -> None:
    link.losses = 3
    call = make(on_failure="open").begin("chat", values, costs=ESTIMATE)
    assert call.held and not call.decision.decided and books() == (1, 4000, 1)
    call.add({"tokens": 8})
    time.sleep(pause)
    assert call.end() and books() == (1, 8, 0)


def test_a_call_that_failed_closed_is_refunded(make: Make, link: Link, values: dict[str, str], books: Books) -> None:
    link.losses = 3
    assert make().begin("chat", values, costs=ESTIMATE).decision.status == 503
    eventually(lambda: link.calls == 7 and books() == (0, 0, 0))


def test_a_call_that_failed_closed_can_be_repeated_by_its_id(
    make: Make, link: Link, values: dict[str, str], books: Books
) -> None:
    client, link.losses = make(), 3
    assert client.begin("chat", values, costs=ESTIMATE, id=values["customer"]).decision.status == 503
    time.sleep(0.5)
    call = client.begin("chat", values, costs=ESTIMATE, id=values["customer"])
    assert call.held and books() == (1, 4000, 1)
    assert call.end() and books() == (1, 0, 0)


def test_an_id_makes_a_repeat_free(make: Make, values: dict[str, str], books: Books) -> None:
    client, name = make(), values["customer"]
    for _ in range(2):
        assert client.check("chat", values, costs={"tokens": 1}, id=f"{name}-1").allowed
        assert client.wait("chat", values, costs={"tokens": 20}, within=9, id=f"{name}-2").allowed
        assert client.report("chat", values, costs={"tokens": 300}, id=f"{name}-3")
    assert books() == (2, 321, 0)
    with pytest.raises(QuorateError, match="409"):
        client.check("chat", values, costs={"tokens": 2}, id=f"{name}-1")
    with pytest.raises(QuorateError, match="400"):
        client.check("chat", values, id="x" * 256)


def test_a_permit_takes_an_id(link: Link, values: dict[str, str], books: Books) -> None:
    async def again() -> None:
        async with AsyncClient(link.url, on_failure="closed").hold("chat", values, id=values["customer"]) as permit:
            assert permit.held and books() == (1, 1, 1)

    with Client(link.url, on_failure="closed").hold("chat", values, id=values["customer"]):
        asyncio.run(again())


def test_a_report_is_charged_once_even_if_it_does_not_fit(
    make: Make, link: Link, values: dict[str, str], books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    client, link.losses = make(), 2
    assert client.report("chat", values) and client.report("chat", values, cost=2, costs={"tokens": 10**8})
    assert books() == (3, 10**8 + 1, 0) and not client.check("chat", values).allowed
    assert not (absent := make(DEAD_URL, "open", timeout=0.5)).report("chat", values, costs={"tokens": 17})
    absent.close()
    assert '"cost": 0, "costs": {"tokens": 17}' in caplog.text


def test_a_release_that_fails_is_logged(link: Link, values: dict[str, str], caplog: pytest.LogCaptureFixture) -> None:
    async def hold() -> None:
        async with AsyncClient(link.url, on_failure="closed").hold("chat", values):
            link.is_down = True

    with Client(link.url, on_failure="closed").hold("chat", values):
        asyncio.run(hold())
    assert caplog.text.count("has not confirmed the release") == 2


@pytest.mark.parametrize(("method", "billed"), [("settle", (1, 900, 0)), ("refund", (0, 0, 0))])
@pytest.mark.parametrize("then", ["the client closes", "the loop ends"])
def test_a_correction_survives_its_cancellation(
    link: Link, values: dict[str, str], books: Books, method: str, billed: tuple[int, int, int], then: str
) -> None:
    async def work() -> None:
        client = AsyncClient(link.url, on_failure="closed")
        decision = await client.check("chat", values, costs=ESTIMATE)
        await client.close()
        # Starlette cancels a stream like this: at every `await`, also in `finally`.
        with anyio.CancelScope() as scope:
            scope.cancel()
            await (client.settle(decision, {"tokens": 900}) if method == "settle" else client.refund(decision))
        assert scope.cancelled_caught
        if then == "the client closes":
            await client.close()
            assert books() == billed

    asyncio.run(work())
    assert books() == billed


def test_a_refusal_that_nobody_waits_for_is_logged(
    link: Link, values: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        async with AsyncClient(link.url, on_failure="closed") as client:
            decision = await client.check("chat", values, costs=ESTIMATE)
            with anyio.move_on_after(0):
                await client.settle(decision, {"tokens": -1})

    asyncio.run(work())
    assert "has not confirmed the settlement" in caplog.text and '"costs": {"tokens": -1}}' in caplog.text


def test_a_task_that_is_cancelled_while_it_begins(link: Link, values: dict[str, str], books: Books) -> None:
    async def work() -> None:
        with suppress(TimeoutError):
            client = AsyncClient(link.url, on_failure="closed", timeout=20)
            await asyncio.wait_for(client.begin("chat", values, costs=ESTIMATE), 0.3)
            pytest.fail("it was cancelled before")

    link.delay = 1
    asyncio.run(work())
    assert books() == (1, 0, 0)


def test_a_loop_that_ends_ends_its_calls(link: Link, values: dict[str, str], books: Books) -> None:
    async def stream(begun: asyncio.Event) -> None:
        async with await AsyncClient(link.url, on_failure="closed").begin("chat", values, costs=ESTIMATE) as call:
            try:
                begun.set()
                await asyncio.sleep(3600)
            finally:
                call.add({"tokens": 8})

    async def leave() -> None:
        task = asyncio.create_task(stream(begun := asyncio.Event()))
        assert await begun.wait() and not task.done()

    asyncio.run(leave())
    assert books() == (1, 8, 0)


def test_a_block_that_raises_is_billed_what_it_has_added(link: Link, values: dict[str, str], books: Books) -> None:
    with pytest.raises(KeyError), Client(link.url, on_failure="closed").begin("chat", values, costs=ESTIMATE) as call:
        call.add({"tokens": 8})
        raise KeyError
    assert books() == (1, 8, 0)
