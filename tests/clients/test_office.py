"""The back office's calls, against a region that wants a token."""

import asyncio
import json
import os
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from types import MappingProxyType
from typing import Any

import pytest
from processes import HTTP, eventually, free_ports
from quorate import (
    AsyncBackOffice,
    AsyncClient,
    BackOffice,
    Balance,
    Client,
    Expiring,
    QuorateError,
    TopUp,
    UnavailableError,
    UsageRow,
    descriptors,
)
from servers import NODE_APPS, Redis, admin_of, daemon, one_region
from support import DEAD_URL, HERE, Link

TOKEN = "the-token-of-the-back-office"
POLICIES = str(HERE / "office.yaml")
NAMES = ["a/b", "../usage", "x/../y", "...", "%2e%2e", "%2F", "100%", "a b+c", "a&customer=b", "?#;=\\", "Zoë 株 🦀"]
#: Makes a `BackOffice`, or an `AsyncBackOffice` that is called like one.
Open = Callable[..., Any]


class Awaited:
    def __init__(self, inner: Any, loop: asyncio.Runner) -> None:
        self.inner, self.loop = inner, loop

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.inner, name)
        if name == "usage":
            return lambda **query: Awaited(member(**query), self.loop)
        return (lambda *words, **options: self.loop.run(member(*words, **options))) if callable(member) else member

    def __iter__(self) -> Iterator[UsageRow]:
        async def step() -> UsageRow | None:
            return await anext(rows, None)

        rows = aiter(self.inner)
        return iter(lambda: self.loop.run(step()), None)


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    # A new year would bring new windows.
    eventually(lambda: time.gmtime().tm_year == time.gmtime(time.time() + 600).tm_year, 660)
    folder = tmp_path_factory.mktemp("office")
    (folder / "token").write_text(TOKEN)
    tokens = {"admin_token": "the-token-of-the-admin", "back_office_token_file": str(folder / "token")}
    with one_region(folder, redis_timeout="5s", policies=POLICIES, **tokens) as (url, _):
        yield url


@pytest.fixture(params=["blocking", "async"])
def open_office(request: pytest.FixtureRequest) -> Iterator[Open]:
    def to(url: str, token: str | None = TOKEN, **options: Any) -> Any:
        if request.param == "blocking":
            return stack.enter_context(BackOffice(url, token=token, **options))
        office = Awaited(AsyncBackOffice(url, token=token, **options), loop)
        stack.callback(office.close)
        return office

    with asyncio.Runner() as loop, ExitStack() as stack:
        yield to


@pytest.fixture
def office(open_office: Open, region: str) -> Any:
    return open_office(admin_of(region))


@pytest.fixture
def link(region: str) -> Iterator[Link]:
    with Link(admin_of(region)) as link:
        yield link
        link.shutdown()


@contextmanager
def answering(*answers: tuple[int, str]) -> Iterator[tuple[str, list[str]]]:
    """A proxy with these answers, of which it repeats the last. Gives its URL, and the paths that it was asked for."""
    paths: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, body = answers[min(len(paths), len(answers) - 1)]
            paths.append(self.path)
            self.wfile.write(f"HTTP/1.0 {status} -\r\nlocation: /elsewhere\r\n\r\n{body}".encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", paths
        finally:
            server.shutdown()


def spend(region: str, tokens: int, domain: str = "sold", **attributes: Any) -> None:
    with Client(region, on_failure="closed", timeout=30) as client:
        assert client.report(domain, attributes, costs={"tokens": tokens})


def balance(office: Any, name: object, policy: str) -> Balance:
    (found,) = (balance for balance in office.balances(name) if balance.policy == policy)
    return found


def used(office: Any, **query: object) -> list[int]:
    return sorted(row.used for row in office.usage(**query))


def this_year() -> dict[str, datetime]:
    year = datetime.now(UTC).year
    return {"start": datetime(year, 1, 1, tzinfo=UTC), "end": datetime(year + 1, 1, 1, tzinfo=UTC)}


def test_balances_show_the_quota_and_the_credit(office: Any, region: str, customer: str) -> None:
    whole: dict[str, Any] = {"values": {}, "debt": 0, "withheld": 0, "held": 0, "abandoned": 0}
    free = Balance(policy="plan", limit=1000, top_ups=0, used=0, remaining=1000, **whole, **this_year())
    assert balance(office, customer, "plan") == free
    office.set_customer(customer)
    bought = office.top_up("credit", {"customer": customer}, amount=500, id="pay-1")
    assert bought == TopUp(policy="credit", limit=500, end=None)
    spend(region, 1200, customer=customer)
    left = Balance(policy="credit", limit=500, top_ups=500, used=200, remaining=300, start=None, end=None, **whole)
    eventually(lambda: balance(office, customer, "credit") == left)
    assert balance(office, customer, "pace").used is None


def test_a_change_keeps_what_it_leaves_out(office: Any, customer: str) -> None:
    assert office.customer(customer) is None
    anchor = datetime(2026, 3, 17, tzinfo=timezone(timedelta(hours=1)))
    limits = MappingProxyType({"teams": MappingProxyType({"quota": 7}), "pace": "5/s, burst 9"})
    office.set_customer(customer, plan="pro", anchor=anchor, limits=limits, reason="order #7 & 100% of Zoë's")
    first = office.customer(customer)
    assert (first.name, first.plan, first.anchor, first.suspended) == (customer, "pro", anchor, False)
    assert first.limits == {"teams": {"quota": 7}, "pace": {"rate": "5/s", "burst": 9}}
    assert first.in_force["plan"] == {"quota": 5000}
    assert first.history[0].reason == "order #7 & 100% of Zoë's"
    assert abs(first.history[0].at - datetime.now(UTC)) < timedelta(minutes=5)

    office.set_customer(customer, suspended=True, limits={"pace": None})
    second = office.customer(customer)
    assert (second.plan, second.anchor, second.suspended, list(second.limits)) == ("pro", anchor, True, ["teams"])
    assert second.revision > first.revision

    office.set_customer(customer, plan=None, anchor=None, suspended=False, limits=None)
    third = office.customer(customer)
    assert (third.plan, third.anchor, third.suspended, third.limits) == (None, None, False, {})


def test_a_change_with_a_date_is_listed_until_it_is_cancelled(office: Any, customer: str) -> None:
    end = this_year()["end"]
    office.set_customer(customer, plan="pro", until=end.date() + timedelta(days=9), reason="trial")
    for _ in range(2):
        office.set_customer(customer, limits={"teams": 7}, at="period-end")
    trial, later = office.customer(customer).scheduled
    assert (trial.at, trial.until, trial.reason) == (None, end + timedelta(days=9), "trial")
    assert (later.at, later.until, later.period_end) == (end, None, True)
    assert later.set == {"limits": {"teams": {"quota": 7}}}
    assert [office.cancel_change(customer, later.id, reason="stays") for _ in range(2)] == [True, False]
    now = office.customer(customer)
    assert (now.plan, now.limits, now.scheduled, now.history[0].reason) == ("pro", {}, (trial,), "stays")
    with pytest.raises(QuorateError, match="400: set_customer at .*at: has passed"):
        office.set_customer(customer, plan=None, at=datetime(2020, 1, 1, tzinfo=UTC))
    with pytest.raises(ValueError, match="until has no time zone"):
        office.set_customer(customer, plan=None, until=datetime(2099, 1, 1))
    with pytest.raises(ValueError, match="id is None"):
        office.cancel_change(customer, None)


def test_a_top_up_counts_once_and_can_be_taken_back(office: Any, customer: str) -> None:
    values = {"team": customer, "above": "x"}
    first = office.top_up("teams", values, amount=50, id=7)
    assert (first.limit, first.end) == (150, this_year()["end"]) and "is not registered" in first.warnings[0]
    assert office.top_up("teams", values, amount=50, id="7").limit == 150
    with pytest.raises(QuorateError) as refusal:
        office.top_up("teams", values, amount=51, id=7)
    assert refusal.value.status == 409
    assert office.top_up("teams", values, amount=-20, id=8).limit == 130


def test_dated_credit_is_spent_first_and_expires(office: Any, region: str, customer: str) -> None:
    def add(amount: int, id: str, expires: object = None) -> TopUp:
        return office.top_up("credit", {"customer": customer}, amount=amount, id=id, expires=expires)

    office.set_customer(customer)
    late = Expiring(amount=300, expires=datetime(date.today().year + 2, 3, 17, tzinfo=UTC))
    assert add(500, "bought").expiring == ()
    assert add(100, "date", late.expires.date()).expiring == (replace(late, amount=100),)
    assert add(250, "text", f"{late.expires:%F}T01:00:00+01:00").limit == 850
    assert add(-50, "back", late.expires).expiring == add(100, "date", "2020-01-01").expiring == (late,)
    with pytest.raises(QuorateError, match="409: top_up at .*expires: that time has passed"):
        add(1, "past", "2020-01-01")
    with pytest.raises(QuorateError, match="400: top_up at .*expires: is no time"):
        add(1, "vague", "soon")

    soon = datetime.now(timezone(timedelta(hours=-7))).replace(microsecond=0) + timedelta(seconds=8)
    assert add(70, "soon", soon).expiring == (Expiring(amount=70, expires=soon), late)
    spend(region, 1030, customer=customer)
    eventually(lambda: balance(office, customer, "credit").expiring == (Expiring(amount=40, expires=soon), late))
    whole: dict[str, Any] = {"policy": "credit", "values": {}, "debt": 0, "withheld": 0, "start": None, "end": None}
    whole |= {"held": 0, "abandoned": 0}
    left = Balance(limit=830, top_ups=830, expiring=(late,), expired=40, used=30, remaining=800, **whole)
    eventually(lambda: balance(office, customer, "credit") == left, 60)
    assert "expired" in office.customer(customer).history[0].change


def test_each_name_reaches_its_own_customer(office: Any, region: str, customer: str) -> None:
    unique = [*(name + customer for name in NAMES), uuid.UUID(customer), uuid.UUID(customer).int]
    names = {name: amount for amount, name in enumerate(unique, 1)}
    for name, amount in names.items():
        office.set_customer(name)
        office.top_up("credit", {"customer": name}, amount=amount, id=name)
        spend(region, amount, customer=name, model=name)
    for name, amount in names.items():
        assert (office.customer(name).name, balance(office, name, "credit").limit) == (str(name), amount)
    eventually(lambda: all(used(office, customer=name, values={"model": name}) == [n] for name, n in names.items()))
    for name in NAMES:
        office.set_customer(name)
        assert office.customer(name).name == name


def test_usage_comes_page_by_page(open_office: Open, office: Any, link: Link, region: str, customer: str) -> None:
    for model in range(1, 8):
        spend(region, model, customer=customer, model=model)
    eventually(lambda: used(office, policy="meter", customer=customer) == [1, 2, 3, 4, 5, 6, 7])
    rows = open_office(link.url, timeout=4).usage(policy="meter", customer=customer, page_size=2)
    with pytest.raises(RuntimeError, match="loop over those first"):
        _ = rows.gaps

    # A page that is lost once is neither skipped nor repeated.
    loop = iter(rows)
    read = [next(loop), next(loop)]
    link.losses = 1
    assert sorted(row.used for row in [*read, *loop]) == [1, 2, 3, 4, 5, 6, 7] and link.losses == 0
    assert (rows.gaps, rows.stale) == ((), ())

    # A page that stays away does not look like the end.
    loop = iter(rows)
    next(loop)
    link.is_down = True
    assert next(loop)
    with pytest.raises(UnavailableError, match="usage at .*Try again later"):
        next(loop)


def test_usage_is_selected_and_summed(office: Any, region: str, customer: str) -> None:
    spend(region, 90, "teams", team=customer, above="a")
    spend(region, 30, "teams", team=customer, above="b")
    ours, year = {"policy": "teams", "customer": customer}, this_year()
    eventually(lambda: used(office, **ours) == [30, 90])
    marks: dict[str, Any] = {"plan": None, "final": False, "lost": (), "incomplete": False}
    row = UsageRow(policy="teams", values={"team": customer, "above": "b"}, used=30, limit=100, **year, **marks)
    assert list(office.usage(**ours, values={"above": "b"})) == [row]
    assert used(office, **ours, above="80%") == used(office, **ours, left_below=11) == [90]
    assert used(office, **ours, left_below=0) == []
    assert used(office, **ours, sum_by=[]) == used(office, **ours, sum_by=["team", "start"]) == [120]
    assert used(office, **ours, since=year["end"]) == used(office, **ours, until=year["start"].date()) == []
    later = year["start"] + timedelta(seconds=1)
    halves = [{"since": year["start"], "until": later}, {"since": later, "until": year["end"]}]
    assert [used(office, **ours, **half) for half in halves] == [[], [30, 90]]
    assert [used(office, **ours, **half, select_by="start") for half in halves] == [[30, 90], []]
    assert [used(office, **ours, **half, select_by="overlap") for half in halves] == [[30, 90], [30, 90]]
    assert row in office.usage()


def test_a_huge_sum_is_exact(office: Any, region: str, customer: str) -> None:
    for model in range(11):
        spend(region, 10**15 - 1, customer=customer, model=model)
    eventually(lambda: used(office, policy="meter", customer=customer, sum_by=[]) == [11 * (10**15 - 1)])


def test_usage_tells_of_an_outage(open_office: Open, tmp_path: Path) -> None:
    def notes() -> Any:
        list(rows := office.usage())
        return rows

    def in_typescript() -> Any:
        return json.loads(subprocess.check_output(["node", NODE_APPS / "office_notes.js", admin_of(url)], timeout=60))

    with ExitStack() as stack:
        port = free_ports(5)
        redis = Redis(tmp_path, port + 4, stack)
        redis.start()
        url = stack.enter_context(daemon(tmp_path, port, redis_timeout="2s", policies=POLICIES))
        office = open_office(admin_of(url), token=None)
        spend(url, 5, customer="acme")
        eventually(lambda: used(office) == [5])
        redis.stop(saves=False)
        eventually(lambda: notes().stale, 60)
        assert in_typescript()["stale"]
        redis.start()
        eventually(lambda: notes().gaps, 60)
        (gap,), (told,) = notes().gaps, HTTP.get(f"{admin_of(url)}/v1/usage").json()["gaps"]
        assert (gap.region, gap.until, gap.open) == ("only", datetime.fromisoformat(told["to"]), False)
        assert gap.since == (told["from"] and datetime.fromisoformat(told["from"])) and "plan" in gap.policies
        assert in_typescript()["gaps"] == [told]


def test_changes_whose_answers_are_lost_count_once(open_office: Open, link: Link, customer: str) -> None:
    office = open_office(link.url)
    link.losses = 1
    office.set_customer(customer, plan="pro")
    link.losses = 2
    assert office.top_up("credit", {"customer": customer}, amount=500, id="pay-1").limit == 500
    assert link.calls == 5

    link.losses = 4
    with pytest.raises(UnavailableError, match=f"top_up at {link.url}.*may have been made; repeat the call"):
        office.top_up("credit", {"customer": customer}, amount=7, id="pay-2")
    assert office.top_up("credit", {"customer": customer}, amount=7, id="pay-2").limit == 507
    assert link.calls == 10


def test_a_refusal_names_the_place_and_the_fix(open_office: Open, link: Link, region: str, customer: str) -> None:
    office = open_office(link.url)
    with pytest.raises(QuorateError, match=f"400: set_customer at {link.url}: plan: .*did you mean `pro`"):
        office.set_customer(customer, plan="prro")
    with pytest.raises(QuorateError, match="409: top_up at .*register this one first"):
        office.top_up("credit", {"customer": customer}, amount=1, id="pay-1")
    assert link.calls == 2
    with pytest.raises(QuorateError, match="404: usage at .*no policy `metre`"):
        list(office.usage(policy="metre"))
    with pytest.raises(QuorateError, match="414: .*shorten"):
        office.balances("é" * 10_000)
    for token in (None, "the-token-of-a-caller"):
        with pytest.raises(QuorateError, match="401: balances at .*the back office's token"):
            open_office(link.url, token).balances(customer)
    # This 404 must not read as a name that is not registered.
    with pytest.raises(QuorateError, match="404: customer at .*not the one for decisions"):
        open_office(region).customer(customer)


def test_wrong_arguments_are_not_sent(open_office: Open) -> None:
    office = open_office(DEAD_URL)
    for name in ("", ".", "..", None, "a\ud800", ["a"]):
        for call in (office.balances, office.customer, office.set_customer):
            with pytest.raises(ValueError, match="^(customer|name) (is|has) "):
                call(name)
    wrong = {
        "customer is None": lambda: office.usage(customer=None),
        r"values\['model'\] is None": lambda: office.usage(values={"model": None}),
        "values has 'customer'": lambda: office.usage(customer="acme", values={"customer": "globex"}),
        "since has no time zone": lambda: office.usage(since=datetime(2026, 3, 17)),
        "anchor has no time zone": lambda: office.set_customer("acme", anchor=datetime(2026, 3, 17)),
        "policy is '..'": lambda: office.top_up("..", {"customer": "acme"}, amount=1, id="a"),
        "values is no mapping": lambda: office.top_up("credit", "acme", amount=1, id="a"),
        "amount is 19.99": lambda: office.top_up("credit", {"customer": "acme"}, amount=19.99, id="a"),
        "expires has no time zone": lambda: office.top_up("credit", {}, amount=1, id=1, expires=datetime(2036, 3, 17)),
        "id is None": lambda: office.top_up("credit", {"customer": "acme"}, amount=1, id=None),
        "url must be one": lambda: open_office("localhost:8083"),
        "timeout is 0": lambda: open_office(DEAD_URL, timeout=0),
        "token has a line break": lambda: open_office(DEAD_URL, "one\ntwo"),
    }
    for message, call in wrong.items():
        with pytest.raises(ValueError, match=message):
            call()


def test_a_call_ends_within_its_timeout(open_office: Open) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for url in (DEAD_URL, f"http://127.0.0.1:{silent.getsockname()[1]}"):
            began = time.monotonic()
            with pytest.raises(UnavailableError, match=f"balances at {url}"):
                open_office(url, timeout=1).balances("acme")
            assert 0.5 < time.monotonic() - began < 2


def test_answers_of_a_proxy(open_office: Open) -> None:
    with answering((429, ""), (502, ""), (200, '{"balances": []}')) as (url, paths):
        assert open_office(f"{url}/admin/").balances("acme") == []
        assert paths == ["/admin/v1/customers/acme/activity"] * 3
    for status in (200, 302, 404):
        with answering((status, "<html>")) as (url, paths), pytest.raises(QuorateError, match="`listen.admin`"):
            open_office(url).customer("acme")
        assert len(paths) == 1
    # A cache that ignores the query.
    with answering((200, '{"usage": [], "next": "a", "gaps": []}')) as (url, paths), pytest.raises(QuorateError):
        list(open_office(url).usage())
    assert len(paths) == 2


def test_fields_of_a_later_daemon_are_ignored(open_office: Open, office: Any, region: str, customer: str) -> None:
    path = f"{admin_of(region)}/v1/customers/{customer}/activity"
    answer = HTTP.get(path, headers={"authorization": f"Bearer {TOKEN}"}).json()
    answer["balances"] = [balance | {"later": [{"a": 1}]} for balance in answer["balances"]]
    with answering((200, json.dumps(answer))) as (url, _):
        assert open_office(url).balances(customer) == office.balances(customer) != []


def test_slow_calls_hold_up_no_decision(region: str, customer: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(url: str) -> None:
        async with AsyncBackOffice(url) as office, AsyncClient(region, on_failure="closed", timeout=10) as client:
            calls = [asyncio.create_task(office.balances(customer)) for _ in range(100)]
            await asyncio.sleep(0.5)
            assert (await client.check("sold", {"customer": customer}, cost=0)).decided
            for call in calls:
                assert call.cancel()

    monkeypatch.setattr(descriptors, "busy_max", lambda: 10)
    with socket.create_server(("127.0.0.1", 0), backlog=128) as silent:
        asyncio.run(run(f"http://127.0.0.1:{silent.getsockname()[1]}"))


def test_the_typescript_client(region: str) -> None:
    variables = {"QUORATE_URL": region, "ADMIN_URL": admin_of(region), "DEAD_URL": DEAD_URL, "TOKEN": TOKEN}
    variables["NAMES"] = json.dumps(NAMES)
    command = ["node", "--test", NODE_APPS / "office.test.js"]
    subprocess.run(command, env=os.environ | variables, check=True, timeout=180)
