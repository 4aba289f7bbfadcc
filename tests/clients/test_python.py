"""The Python clients against three regions."""

import asyncio
import inspect
import time
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from processes import HTTP, eventually, free_ports
from quorate import AsyncClient, Client, Decision, QuorateError
from support import DEAD_URL, Regions

CHARGES = ("check", "begin", "report")


def test_a_lost_answer_is_charged_once_and_settled_once(regions: Regions, customer: str) -> None:
    link = regions.links[0]
    with Client(link.url, on_failure="closed") as client:
        link.losses = 2
        decision = client.check("llm", {"customer": customer}, costs={"tokens": 600})
        assert decision.allowed and decision.decided and link.losses == 0
        denied = client.check("llm", {"customer": customer}, costs={"tokens": 600})
        assert denied.status == 429 and int(denied.headers["retry-after"]) > 0
        link.losses = 1
        assert client.settle(decision, {"tokens": 250})
        with pytest.raises(QuorateError, match="409"):
            client.settle(decision, {"tokens": 1})
    eventually(lambda: regions.used("tokens", customer) == 250)


def test_without_a_decision_the_choice_decides_within_the_timeout(regions: Regions, customer: str) -> None:
    regions.links[0].delay = 30
    for url in (f"http://127.0.0.1:{free_ports()}", regions.links[0].url):
        closed = Client(url, on_failure="closed", timeout=0.3).check("app", {"customer": customer})
        assert (closed.allowed, closed.status, closed.decided) == (False, 503, False)
        with Client(url, on_failure="open", timeout=0.3) as client:
            opened = client.check("app", {"customer": customer})
        assert (opened.allowed, opened.status, opened.decided) == (True, 200, False)


def test_a_request_that_failed_open_reports_what_it_used(regions: Regions, customer: str) -> None:
    regions.links[0].is_down = True
    with Client(regions.links[0].url, on_failure="open") as client:
        decision = client.check("llm", {"customer": customer}, costs={"tokens": 600})
        assert not client.settle(decision, {"tokens": 70})
        regions.links[0].is_down = False
        eventually(lambda: client.settle(decision, {"tokens": 70}))
    eventually(lambda: regions.used("tokens", customer) == 70)


@pytest.mark.parametrize(("domain", "length", "status"), [("", 1, 400), ("app", 70_000, 413), ("app", 20_000_000, 413)])
def test_a_refusal_never_fails_open(regions: Regions, domain: str, length: int, status: int) -> None:
    values = {"customer": "a" * length}
    with pytest.raises(QuorateError) as refusal:
        Client(regions.urls[0], on_failure="open").check(domain, values)
    with pytest.raises(QuorateError) as async_refusal:
        asyncio.run(AsyncClient(regions.urls[0], on_failure="open").check(domain, values))
    assert refusal.value.status == async_refusal.value.status == status


def test_a_misspelt_cost_is_refused_once_and_never_fails_open(regions: Regions, customer: str) -> None:
    link, values, costs = regions.links[0], {"customer": customer}, {"token": 900}
    options: dict[str, Any] = {"url": [link.url, regions.urls[1]], "on_failure": "open", "timeout": 30}
    client, other = Client(**options), AsyncClient(**options)
    decision = client.check("metered", values, costs={"tokens": 600})
    attempts = [
        *(partial(getattr(one, name), "metered", values, costs=costs) for one in (client, other) for name in CHARGES),
        *(partial(one.wait, "metered", values, costs=costs, within=60) for one in (client, other)),
        *(partial(one.settle, decision, costs) for one in (client, other)),
        lambda: client.hold("metered", values, costs=costs).__enter__(),
        lambda: other.hold("metered", values, costs=costs).__aenter__(),
    ]
    for attempt in attempts:
        with pytest.raises(QuorateError, match="400"):
            if inspect.iscoroutine(result := attempt()):
                asyncio.run(result)
    assert link.calls == 1 + len(attempts) and client.settle(decision, {"tokens": 250})
    eventually(lambda: regions.used("metered", customer) == 250)


def test_a_misspelt_cost_that_passed_in_an_outage_is_logged(
    regions: Regions, customer: str, caplog: pytest.LogCaptureFixture
) -> None:
    regions.links[0].is_down = True
    with Client(regions.links[0].url, on_failure="open") as client:
        call = client.begin("metered", {"customer": customer}, costs={"token": 900})
        regions.links[0].is_down = False
        call.add({"token": 70})
        assert not call.end()
    assert "Quorate has not confirmed" in caplog.text and '"costs": {"token": 70}' in caplog.text


@pytest.mark.parametrize("url", ["", "localhost:8000", "http://"])
def test_a_url_that_no_call_could_reach_is_refused(url: str) -> None:
    with pytest.raises(ValueError, match="http://"):
        Client(url, on_failure="open")


def test_the_log_says_why_a_request_failed_open(caplog: pytest.LogCaptureFixture) -> None:
    Client(DEAD_URL, on_failure="open").check("app", {"customer": "a"}, cost=0)
    assert "fails open" in caplog.text and "refused" in caplog.text


def test_a_permit_is_renewed_until_its_block_ends_or_the_link_fails(regions: Regions, customer: str) -> None:
    link, values = regions.links[0], {"customer": customer}
    client, other = Client(link.url, on_failure="closed"), Client(regions.urls[0], on_failure="closed")
    with suppress(KeyError), client.hold("brief", values) as permit:
        time.sleep(3)
        assert permit.held and not other.check("brief", values).allowed
        raise KeyError
    assert not permit.held
    with client.hold("brief", values) as permit:
        assert permit.held
        link.losses = 1000
        eventually(lambda: not permit.held)


def test_an_async_permit_is_renewed(regions: Regions, customer: str) -> None:
    async def work() -> None:
        async with AsyncClient(regions.urls[0], on_failure="closed") as client:
            async with client.hold("brief", {"customer": customer}) as permit:
                await asyncio.sleep(3)
                assert permit.held and not (await client.check("brief", {"customer": customer})).allowed
            assert (await client.check("brief", {"customer": customer})).allowed

    asyncio.run(work())


def test_a_permit_is_refunded_by_its_receipt(regions: Regions, customer: str) -> None:
    url, values = regions.urls[0], {"customer": customer}

    async def hold() -> Decision:
        async with AsyncClient(url, on_failure="closed") as client, client.hold("crowd", values, cost=5) as permit:
            return permit.decision

    with Client(url, on_failure="closed") as client, client.hold("crowd", values, cost=5) as permit:
        for decision in permit.decision, asyncio.run(hold()):
            refund = HTTP.post(f"{url}/v1/settle", json={"receipt": decision.answer.get("receipt"), "cost": 1})
            assert refund.is_success, refund.text
    eventually(lambda: regions.used("crowd", customer) == 2)


@pytest.mark.parametrize(
    ("receipt", "domains"), [("always", {"crowd", "metered"}), ("named_costs", {"metered"}), ("never", set())]
)
def test_the_caller_chooses_which_charges_have_a_receipt(
    regions: Regions, customer: str, receipt: str, domains: set[str]
) -> None:
    values, options = {"customer": customer}, {"on_failure": "closed", "receipt": receipt}

    async def charge(domain: str) -> list[Decision]:
        async with AsyncClient(regions.urls[0], **options) as other, other.hold(domain, values) as held:
            return [held.decision, await other.check(domain, values), await other.wait(domain, values, within=9)]

    for domain in "crowd", "metered":
        with Client(regions.urls[0], **options) as client, client.hold(domain, values) as permit:
            decisions = [permit.decision, client.check(domain, values), client.wait(domain, values, within=9)]
            for decision in decisions + asyncio.run(charge(domain)):
                assert ("receipt" in decision.answer) == (domain in domains)
                assert client.settle(decision, {"tokens": 5})
    with pytest.raises(ValueError, match="named_costs"):
        Client(regions.urls[0], on_failure="closed", receipt=False)


def test_a_task_that_is_cancelled_while_it_acquires_leaks_no_permit(regions: Regions, customer: str) -> None:
    async def work(client: AsyncClient) -> None:
        async with client.hold("slots", {"customer": customer}):
            pytest.fail("it was cancelled before")

    async def cancel() -> None:
        async with AsyncClient(regions.links[0].url, on_failure="closed", timeout=10) as client:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(work(client), 0.5)

    regions.links[0].delay = 1
    asyncio.run(cancel())
    eventually(lambda: regions.used("calls", customer) == 1)
    assert regions.has_permit(customer)


def test_a_loop_that_ends_releases_its_permits(regions: Regions, customer: str) -> None:
    async def work(held: asyncio.Future[bool]) -> None:
        async with AsyncClient(regions.urls[0], on_failure="closed").hold("slots", {"customer": customer}) as permit:
            held.set_result(permit.held)
            await asyncio.sleep(3600)

    async def leave() -> None:
        held = asyncio.get_running_loop().create_future()
        task = asyncio.create_task(work(held))
        assert await held and not task.done()

    asyncio.run(leave())
    assert regions.has_permit(customer)


def test_missing_values_are_left_out_or_empty_if_all_are_missing(regions: Regions) -> None:
    client = Client(regions.urls[0], on_failure="closed")
    some = client.check("crowd", {"customer": 7, "paid": True, "plan": None})
    assert some.allowed and some.request["attributes"] == {"customer": "7", "paid": "true"}
    for value in (None, "\ud800"):
        assert len(client.check("crowd", {"customer": value}).limits) == 2


@pytest.mark.parametrize("receipt", ["always", "never"])
@pytest.mark.parametrize("costs", [None, {"words": 7}])
def test_a_refund_counts_once(regions: Regions, customer: str, receipt: Any, costs: dict[str, int] | None) -> None:
    assert regions.check("sold", customer, 20)["allowed"]
    with Client(regions.links[0].url, on_failure="closed", receipt=receipt) as client:
        with client.hold("sold", {"customer": customer}, cost=3, costs=costs) as permit:
            regions.links[0].losses = 1
            assert client.refund(permit.decision) and client.refund(permit.decision)
            assert regions.check("sold", customer, 0)["limits"][2]["remaining"] == 27
    assert regions.sold(customer) == [20, 20]


def test_what_was_not_charged_is_not_refunded(regions: Regions, customer: str) -> None:
    assert regions.check("sold", customer, 20)["allowed"]
    undecided = Client(DEAD_URL, on_failure="open").check("sold", {"customer": customer})
    with Client(regions.urls[0], on_failure="closed") as client:
        client.refund(undecided)
        with pytest.raises(ValueError, match="denied"):
            client.refund(client.check("sold", {"customer": customer}, cost=9001))
    assert regions.sold(customer) == [20, 20]


def test_a_request_without_a_policy_is_logged_once(regions: Regions, caplog: pytest.LogCaptureFixture) -> None:
    async def ask() -> None:
        async with AsyncClient(regions.urls[0], on_failure="closed") as client:
            for value in "secret", "secret too":
                async with client.hold("crowd", {"tenant": value}) as permit:
                    assert permit.held

    with Client(regions.urls[0], on_failure="closed") as client:
        for domain in "crowd", "staff", "crwod":
            assert client.check(domain, {"op": "secret", "customer": "secret"}).allowed
            assert client.wait(domain, {"customer": "secret too", "op": "secret"}, within=0).allowed
    asyncio.run(ask())
    Client(DEAD_URL, on_failure="open").check("crowd", {"customer": "secret"}, cost=0)
    misspelt, wrong_key = (line for line in caplog.messages if "No policy" in line)
    assert '"crwod" with the keys ["customer", "op"]' in misspelt and '"crowd" with the keys ["tenant"]' in wrong_key
    assert "secret" not in caplog.text


def test_endless_keys_do_not_fill_the_log(regions: Regions, caplog: pytest.LogCaptureFixture) -> None:
    with Client(regions.urls[0], on_failure="closed") as client:
        for number in range(110):
            client.check("crowd", {f"{number}-{part}".ljust(60, "k"): "a" for part in range(12)})
    assert len(caplog.messages) == 100 and max(map(len, caplog.messages)) < 600
