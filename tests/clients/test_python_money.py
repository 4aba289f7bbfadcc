"""What the Python clients bill through a restart of a real daemon, and what the back office then shows."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import date, datetime, timedelta, timezone
from pathlib import Path

import pytest
from both_clients import KINDS, Make, by_hand, clients_of
from processes import HTTP, eventually, free_ports
from quorate import AsyncBackOffice, AsyncClient, BackOffice, Client, Decision, QuorateError, office_protocol, undecided
from servers import Redis, admin_of, daemon
from support import Link

POLICIES = """
x-billed: &billed { match: [{ key: customer }], customer_key: customer, usage: { keep: 2d }, mode: strict }
policies:
  - { name: requests, domain: llm, limit: { quota: 30, per: year }, <<: *billed }
  - { name: tokens, domain: llm, cost: tokens, limit: { quota: 9000000, per: year }, <<: *billed }
  - { name: credit, domain: prepaid, cost: tokens, limit: { quota: 0, per: never }, <<: *billed }
"""
ESTIMATE = {"tokens": 615_000}


class Region:
    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.port = folder, free_ports(5)
        self.url = f"http://127.0.0.1:{self.port}"
        self.office = stack.enter_context(BackOffice(admin_of(self.url)))
        (folder / "policies.yaml").write_text(POLICIES)
        Redis(folder, self.port + 4, stack).start()
        self._daemon = stack.enter_context(ExitStack())
        self.start()

    def start(self) -> None:
        policies = str(self.folder / "policies.yaml")
        self._daemon.enter_context(daemon(self.folder, self.port, redis_timeout="5s", policies=policies))

    def kill(self) -> None:
        self._daemon.close()

    def bills(self, customer: str, requests: int, tokens: int, held: int = 0) -> None:
        """Waits until it does."""

        def bill() -> tuple[int, int, int]:
            asked, sent = (list(self.office.usage(customer=customer, policy=name)) for name in ("requests", "tokens"))
            return sum(row.used for row in asked), sum(row.used for row in sent), sum(row.held for row in sent)

        try:
            eventually(lambda: bill() == (requests, tokens, held), 60)
        finally:
            assert bill() == (requests, tokens, held)


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Region]:
    with ExitStack() as stack:
        yield Region(tmp_path_factory.mktemp("region"), stack)


@pytest.fixture(params=KINDS)
def make(request: pytest.FixtureRequest, region: Region) -> Iterator[Make]:
    with clients_of(request.param, region.url) as make:
        yield make


def test_all_that_happens_during_a_restart_is_billed_once(make: Make, region: Region, customer: str) -> None:
    client, values = make(on_failure="open"), {"customer": customer}
    earlier = client.begin("llm", values, costs=ESTIMATE)
    assert all(client.check("llm", values, costs={"tokens": 1}).decided for _ in range(20))
    region.bills(customer, 21, 615_020, held=615_000)
    region.kill()
    earlier.add({"tokens": 9000})
    assert not earlier.end()
    assert all(client.check("llm", values, costs={"tokens": 1}).allowed for _ in range(20))
    call = client.begin("llm", values, costs=ESTIMATE)
    call.add({"tokens": 600})
    assert not call.end() and not client.report("llm", values, costs={"tokens": 90_000}, id=customer)
    region.start()
    region.bills(customer, 42, 99_640)
    assert make().report("llm", values, costs={"tokens": 90_000}, id=customer)
    assert make().report("llm", values, costs={"tokens": 7})
    region.bills(customer, 42, 99_647)


def test_answers_that_are_lost_count_nothing_twice(make: Make, region: Region, customer: str) -> None:
    link, values = Link(region.url), {"customer": customer}
    client, link.losses = make(link.url, "open"), 10**6
    assert not client.check("llm", values, costs={"tokens": 1}).decided
    client.settle(client.check("llm", values, costs=ESTIMATE), {"tokens": 20})
    client.settle(client.check("llm", values, costs=ESTIMATE, estimate=True), {"tokens": 300})
    client.refund(client.check("llm", values, costs=ESTIMATE))
    assert not client.report("llm", values, costs={"tokens": 4000})
    link.losses = 0
    client.close()
    region.bills(customer, 3, 4321)


def test_a_call_whose_admission_is_never_known_leaves_only_an_open_estimate(
    make: Make, region: Region, customer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undecided, "DOUBT_MAX", 0)
    link = Link(region.url)
    link.losses = 3
    call = make(link.url, "open").begin("llm", {"customer": customer}, costs=ESTIMATE)
    call.add({"tokens": 8})
    call.end()
    region.bills(customer, 1, 615_008, held=615_000)


def test_a_warning_can_be_sent_by_hand(
    make: Make, region: Region, customer: str, caplog: pytest.LogCaptureFixture
) -> None:
    link = Link(region.url)
    call = (client := make(link.url)).begin("llm", {"customer": customer}, costs=ESTIMATE)
    call.add({"tokens": 8})
    link.is_down = True
    client.report("llm", {"customer": customer}, costs={"tokens": 70})
    client.close()
    link.is_down = False
    for url, body in 2 * by_hand(caplog.text):
        HTTP.post(url, json=body).raise_for_status()
    region.bills(customer, 1, 78)


def test_the_estimate_of_a_check_or_hold_is_held_until_it_is_settled(region: Region, customer: str) -> None:
    async def hold() -> Decision:
        async with AsyncClient(region.url, on_failure="closed").hold("llm", values, **options) as permit:
            return permit.decision

    values, options = {"customer": customer}, {"costs": {"tokens": 100}, "estimate": True}
    with Client(region.url, on_failure="closed") as client, client.hold("llm", values, **options) as permit:
        decisions = [permit.decision, client.check("llm", values, **options), asyncio.run(hold())]
        region.bills(customer, 3, 300, held=300)
        balances = {one.policy: (one.used, one.held, one.abandoned) for one in region.office.balances(customer)}
        assert balances["tokens"] == (300, 300, 0)
        assert all(client.settle(decision, {"tokens": 7}) for decision in decisions)
    region.bills(customer, 3, 21)


def test_credit_has_a_statement(region: Region, customer: str) -> None:
    office, values = region.office, {"customer": customer}
    with pytest.raises(QuorateError, match="404"):
        office.statement(customer)
    office.set_customer(customer)
    assert [office.top_up("credit", values, amount=900, id=customer).repeated for _ in range(2)] == [False, True]
    with Client(region.url, on_failure="closed") as client:
        assert client.report("prepaid", values, costs={"tokens": 70})
    eventually(lambda: office.statement(customer)[-1].closing == 830, 60)
    months = asyncio.run(AsyncBackOffice(admin_of(region.url)).statement(customer, since="2020-01", policy="credit"))
    assert (months[0].customer, months[0].opening, months[0].bought, months[-1].final) == (customer, 0, 900, False)
    assert sum(month.spent_bought for month in months) == 70
    assert office.statement(customer, until=date(2020, 1, 1)) == []


def test_the_months_of_a_statement_are_those_of_utc() -> None:
    new_year = datetime(2027, 1, 1, tzinfo=timezone(timedelta(hours=9)))
    assert office_protocol.statement("a", new_year, date(2027, 3, 9), None).target.endswith("?from=2026-12&to=2027-03")
    with pytest.raises(ValueError, match="time zone"):
        office_protocol.statement("a", datetime(2027, 1, 1), None, None)
