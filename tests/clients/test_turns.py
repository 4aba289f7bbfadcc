"""`wait` of both Python clients."""

import asyncio
import math
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
from processes import eventually
from quorate import AsyncClient, Client, Decision, turns
from quorate.protocol import Attributes
from support import DEAD_URL, Link, Regions

HOUR = 3600
#: A call that takes this long hangs.
PATIENCE = 60


class Threads:
    """Waits in the background with `Client`."""

    def __init__(self, url: str | list[str], on_failure: Any) -> None:
        self._client, self._threads = Client(url, on_failure=on_failure), ThreadPoolExecutor(20)
        self._cancels: dict[Future[Decision], threading.Event] = {}

    def wait(self, domain: str, customer: str, more: Attributes | None = None, **options: Any) -> Future[Decision]:
        cancel, attributes = threading.Event(), {"customer": customer, **(more or {})}
        call = self._threads.submit(self._client.wait, domain, attributes, cancel=cancel, **options)
        self._cancels[call] = cancel
        return call

    def cancel(self, call: Future[Decision]) -> None:
        self._cancels[call].set()

    def close(self) -> None:
        for call in self._cancels:
            self.cancel(call)


class Tasks:
    """Waits in the background with `AsyncClient`."""

    def __init__(self, url: str | list[str], on_failure: Any) -> None:
        self._client, self._loop = AsyncClient(url, on_failure=on_failure), asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def wait(self, domain: str, customer: str, more: Attributes | None = None, **options: Any) -> Future[Decision]:
        work = self._client.wait(domain, {"customer": customer, **(more or {})}, **options)
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def cancel(self, call: Future[Decision]) -> None:
        call.cancel()

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._client.close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)


Connect = Callable[..., Threads | Tasks]


@pytest.fixture(params=[Threads, Tasks])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    def connect(url: str | list[str], on_failure: str = "closed") -> Threads | Tasks:
        client = request.param(url, on_failure)
        stack.callback(client.close)
        return client

    with ExitStack() as stack:
        yield connect


@pytest.fixture
def link(regions: Regions) -> Link:
    return regions.links[0]


def test_a_crowd_takes_turns_with_few_calls(connect: Connect, regions: Regions, link: Link, customer: str) -> None:
    client = connect(link.url)
    calls = [client.wait("paced", customer, within=HOUR) for _ in range(20)]
    assert all(call.result(PATIENCE).allowed for call in calls)
    # Each asks when it arrives, when it is the first, and at its retry time. Without a line that would be 210.
    assert 20 < link.calls <= 60
    eventually(lambda: regions.used("turns", customer) == 20)


def test_a_hopeless_call_asks_once(connect: Connect, link: Link, customer: str) -> None:
    client = connect(link.url)
    assert client.wait("slow", customer, within=0, cost=1000).result(PATIENCE).allowed
    never = client.wait("slow", customer, within=HOUR, cost=1001).result(PATIENCE)
    late = client.wait("slow", customer, within=600, cost=1000).result(PATIENCE)
    assert (never.status, late.status, link.calls) == (429, 429, 3)
    assert "retry-after" not in never.headers and int(late.headers["retry-after"]) > 600


def test_a_line_moves_on_when_its_first_is_cancelled(connect: Connect, link: Link, customer: str) -> None:
    client = connect(link.url)
    assert client.wait("slow", customer, within=0, cost=1000).result(PATIENCE).allowed
    first = client.wait("slow", customer, within=HOUR, cost=1000)
    # A cost of 1 fits within a second, so only the line can hold it up.
    eventually(lambda: not client.wait("slow", customer, within=1.5).result(PATIENCE).allowed)
    second = client.wait("slow", customer, within=HOUR, cost=3)
    client.cancel(first)
    with pytest.raises(CancelledError):
        first.result(PATIENCE)
    assert second.result(PATIENCE).allowed


def stand_first(client: Threads | Tasks, regions: Regions, customer: str, cost: int) -> Future[Decision]:
    """Empties a bucket that gains a token a second. Returns a call that waits for `cost`, once a token is there."""
    assert client.wait("slow", customer, within=0, cost=1000).result(PATIENCE).allowed
    first = client.wait("slow", customer, within=HOUR, cost=cost)
    with Client(regions.urls[0], on_failure="closed") as other:
        eventually(lambda: first.done() or other.check("slow", {"customer": customer}, cost=0).limits[0]["remaining"])
    return first


def test_a_small_call_passes_after_an_earlier_large_one(connect: Connect, regions: Regions, customer: str) -> None:
    client = connect(regions.urls[0])
    calls = [stand_first(client, regions, customer, 4), client.wait("slow", customer, within=HOUR)]
    assert [call.result(PATIENCE).limits[1]["used"] for call in calls] == [1004, 1005]


def test_a_hopeless_call_gives_up_behind_another(connect: Connect, regions: Regions, link: Link, customer: str) -> None:
    client = connect(link.url)
    first = stand_first(client, regions, customer, 1000)
    late = client.wait("slow", customer, within=600).result(PATIENCE)
    assert (late.status, late.request["cost"], link.calls) == (429, 1, 2) and int(late.headers["retry-after"]) > 600
    never = client.wait("slow", customer, within=HOUR, cost=1001).result(PATIENCE)
    assert never.status == 429 and "retry-after" not in never.headers
    client.cancel(first)


@pytest.mark.parametrize("more", [{}, {"usd_micros": 7}, {"usd_micros": 900_000}])
def test_sleeping_calls_go_on_when_another_process_settles(
    connect: Connect, regions: Regions, link: Link, customer: str, more: dict[str, int]
) -> None:
    with Client(regions.urls[0], on_failure="closed") as other:
        estimate = other.check("hourly", {"customer": customer}, costs={"tokens": 1000})
        client = connect(link.url)
        calls = [client.wait("hourly", customer, within=2 * HOUR, costs={"tokens": 300, **more}) for _ in range(3)]
        eventually(lambda: link.calls > 0)
        time.sleep(1.5)
        assert not any(call.done() for call in calls) and other.settle(estimate, {"tokens": 50})
    assert all(call.result(20).allowed for call in calls)


def test_a_sleeping_call_goes_on_after_a_refund(connect: Connect, regions: Regions, link: Link, customer: str) -> None:
    with Client(regions.urls[0], on_failure="closed") as other:
        charge = other.check("hourly", {"customer": customer}, cost=1000)
        call = connect(link.url).wait("hourly", customer, within=2 * HOUR, cost=300)
        eventually(lambda: link.calls > 0)
        time.sleep(0.5)
        assert other.refund(charge)
    assert call.result(20).allowed


def test_a_sleeping_call_adds_no_denials_that_are_charged(connect: Connect, link: Link, customer: str) -> None:
    client = connect(link.url)
    assert client.wait("always", customer, within=0, costs={"tokens": 1000}).result(PATIENCE).allowed
    assert client.wait("always", customer, within=20, costs={"tokens": 500}).result(PATIENCE).allowed


@pytest.mark.parametrize(
    "domain, greedy, other",
    [("classes", {"class": "batch"}, {}), ("tenants", {"tenant": "greedy"}, {"tenant": "quiet"})],
)
def test_a_call_that_yields_holds_up_no_other(
    connect: Connect, link: Link, customer: str, domain: str, greedy: Attributes, other: Attributes
) -> None:
    client, large = connect(link.url), {"tokens": 450}
    assert client.wait(domain, customer, greedy, within=0, costs=large).result(PATIENCE).allowed
    denial = client.wait(domain, customer, greedy, within=0, costs=large).result(PATIENCE)
    assert (denial.status, denial.limits[0]["reason"]) == (429, "yielded")
    first = client.wait(domain, customer, greedy, within=2 * HOUR, costs=large)
    # It looks for room only once it stands in its line.
    eventually(lambda: link.calls > 3)
    assert client.wait(domain, customer, other, within=0, costs=large).result(PATIENCE).allowed and not first.done()
    client.cancel(first)


def test_a_call_that_yields_goes_on_after_a_settlement(
    connect: Connect, regions: Regions, link: Link, customer: str
) -> None:
    with Client(regions.urls[0], on_failure="closed") as other:
        estimate = other.check("classes", {"customer": customer}, costs={"tokens": 600})
        call = connect(link.url).wait("classes", customer, {"class": "batch"}, within=HOUR, costs={"tokens": 300})
        eventually(lambda: link.calls > 1)
        assert not call.done() and other.settle(estimate, {"tokens": 50})
    assert call.result(PATIENCE).allowed


def pause(regions: Regions, domain: str, customer: str, seconds: float) -> None:
    with Client(regions.urls[0], on_failure="closed") as client:
        assert client.pause(domain, {"customer": customer}, seconds=seconds)


def test_a_call_outlasts_a_pause_or_gives_up_at_once(
    connect: Connect, regions: Regions, link: Link, customer: str
) -> None:
    client = connect(link.url)
    pause(regions, "pausable", customer, HOUR)
    denial = client.wait("pausable", customer, within=HOUR / 2).result(PATIENCE)
    assert (denial.limits[0]["reason"], link.calls) == ("paused", 1)
    began = time.monotonic()
    pause(regions, "pausable", f"{customer}-2", 2)
    assert client.wait("pausable", f"{customer}-2", within=HOUR).result(PATIENCE).allowed
    assert time.monotonic() > began + 1.9


def test_a_call_goes_on_when_a_reset_ends_its_pause(
    connect: Connect, regions: Regions, link: Link, customer: str
) -> None:
    pause(regions, "pausable", customer, HOUR)
    call = connect(link.url).wait("pausable", customer, within=2 * HOUR, costs={"tokens": 1})
    eventually(lambda: link.calls > 1)
    assert not call.done()
    reset = ["bucket", "reset", "--policy", "pausable", f"customer={customer}", "--reason", "a test"]
    subprocess.run([os.environ["DAEMON_BINARY"], *reset, "--admin", regions.admins[0]], check=True)
    assert call.result(PATIENCE).allowed


def test_calls_in_a_line_give_up_when_a_longer_pause_begins(
    connect: Connect, regions: Regions, link: Link, customer: str
) -> None:
    client = connect(link.url)
    pause(regions, "pausable", customer, 8)
    first = client.wait("pausable", customer, within=3 * HOUR, costs={"tokens": 1})
    eventually(lambda: link.calls > 1)
    pause(regions, "pausable", customer, HOUR)
    # The first knows only of the short pause, so this one lines up.
    denial = client.wait("pausable", customer, within=HOUR / 2).result(PATIENCE)
    assert int(denial.headers["retry-after"]) > HOUR / 2 and not first.done()
    client.cancel(first)


def denied_turn(reason: str) -> turns.Turn:
    turn = turns.Turn({"domain": "a", "attributes": {}, "cost": 1}, HOUR)
    limit = {"policy": "a", "allowed": False, "reason": reason, "retry_after_ms": 1000}
    denial = Decision(False, 429, True, limits=(limit,), request=turn.request)
    turn.note(turns.Regions(DEAD_URL, None, None, 1).anywhere(), denial)
    return turn


def test_calls_spread_when_a_pause_ends() -> None:
    paused, used_up = ([denied_turn(reason).ask_in() for _ in range(200)] for reason in ("paused", "over_limit"))
    assert 1.5 < max(paused) <= 2 and min(paused) < 1.5 and max(used_up) <= 1.05


def test_a_line_opens_when_nothing_is_denied_any_more(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = turns.Lines()
    first, second = (turns.Turn({"domain": "a", "attributes": {}, "cost": 1}, HOUR) for _ in range(2))

    def is_open() -> bool:
        return not lines.holds_up(turns.Turn(first.request, HOUR))

    denial = Decision(False, 429, True, limits=({"allowed": False, "retry_after_ms": 600_000},))
    first.note(turns.Regions(DEAD_URL, None, None, 1).anywhere(), denial)
    with ExitStack() as later:
        with lines.join(first):
            assert lines.holds_up(second)
            later.enter_context(lines.join(second))
        monkeypatch.setattr(turns, "OVERDUE", 60)
        assert not is_open()
        monkeypatch.setattr(turns, "OVERDUE", 0)
        assert is_open()


def test_lost_answers_are_outlasted_and_charged_once(connect: Connect, regions: Regions, customer: str) -> None:
    link = regions.links[0]
    link.losses = 5
    decision = connect([link.url, regions.urls[1]]).wait("paced", customer, within=HOUR).result(PATIENCE)
    assert (decision.allowed, decision.decided, decision.url) == (True, True, link.url)
    assert [limit["used"] for limit in decision.limits if "used" in limit] == [1]


def test_a_call_ends_before_its_id_is_forgotten(
    connect: Connect, link: Link, customer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "DOUBT_MAX", 1.5)
    link.losses = 1000
    assert connect(link.url).wait("paced", customer, within=HOUR).result(PATIENCE).status == 503
    assert link.calls <= 6


def test_without_a_daemon_the_choice_decides(connect: Connect) -> None:
    opened = connect(DEAD_URL, "open").wait("paced", "a", within=HOUR, cost=0).result(PATIENCE)
    closed = connect(DEAD_URL).wait("paced", "a", within=1.5).result(PATIENCE)
    assert (opened.status, opened.decided, closed.status, closed.decided) == (200, False, 503, False)


@pytest.mark.parametrize("within", [-1, math.nan, math.inf])
def test_a_wait_needs_an_end(connect: Connect, within: float) -> None:
    with pytest.raises(ValueError, match="within"):
        connect(DEAD_URL).wait("paced", "a", within=within).result(PATIENCE)


def test_a_worker_in_each_region_gets_its_turns(regions: Regions, customer: str) -> None:
    def work(url: str) -> bool:
        with Client(url, on_failure="closed") as client:
            return all(client.wait("shared", {"customer": customer}, within=10 * PATIENCE).allowed for _ in range(2))

    with ThreadPoolExecutor(3) as threads:
        assert all(threads.map(work, regions.urls))
