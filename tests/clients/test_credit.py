"""Both clients under a quota of 1,000 with `then: credit` and a meter, and under two quotas with one credit."""

import json
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from processes import HTTP, eventually, free_ports
from quorate import BackOffice, Client
from servers import NODE_APPS, Redis, admin_of, daemon, one_region
from support import HERE

LANGUAGES = ["python", "typescript"]


class Call(NamedTuple):
    paid: dict[str, int]
    #: Ends it with this true cost.
    end: Callable[[int], bool]


class Shop:
    def __init__(self, url: str, stack: ExitStack) -> None:
        self.url, self.admin, self.stack = url, admin_of(url), stack
        self.office = stack.enter_context(BackOffice(self.admin))
        self.client = stack.enter_context(Client(url, on_failure="closed", timeout=30))

    def customer(self, domain: str = "llm", credit: str = "credit", tokens: int = 500) -> str:
        """A new one, with so many tokens of this credit."""
        name = str(uuid.uuid4())
        self.office.set_customer(name)
        self.office.top_up(credit, {"customer": name}, amount=tokens, id=name)
        eventually(lambda: credit in self.client.check(domain, {"customer": name}, cost=0).paid, 60)
        return name

    def wait(self, language: str, domain: str, customer: str, tokens: int) -> Future[bool]:
        """Whether these tokens fit within a day."""
        thread = self.stack.enter_context(ThreadPoolExecutor(1))
        if language == "python":
            cancel = threading.Event()
            self.stack.callback(cancel.set)
            terms = {"within": 86_400, "costs": {"tokens": tokens}, "cancel": cancel}
            return thread.submit(lambda: self.client.wait(domain, {"customer": customer}, **terms).allowed)
        program = ["node", NODE_APPS / "credit_wait.js", self.url, domain, customer, str(tokens)]
        node = self.stack.enter_context(subprocess.Popen(program, stdout=subprocess.PIPE, text=True))
        self.stack.callback(node.kill)
        assert node.stdout.readline() == "waiting\n"
        return thread.submit(lambda: json.loads(node.stdout.readline()))

    def begin(self, language: str, customer: str, estimate: int, receipt: str = "always") -> Call:
        if language == "python":
            client = Client(self.url, on_failure="closed", timeout=30, receipt=receipt)
            call = self.stack.enter_context(client).begin(
                "llm", {"customer": customer}, costs={"tokens": estimate}
            )
            return Call(dict(call.decision.paid), lambda tokens: call.add({"tokens": tokens}) or call.end())
        program = ["node", NODE_APPS / "credit.js", self.url, customer, receipt, str(estimate)]
        node = subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        paid = json.loads(self.stack.enter_context(node).stdout.readline())
        return Call(paid, lambda tokens: node.communicate(f"{tokens}\n", timeout=120)[0] == "true\n")

    def bills(self, customer: str, plan: int, credit: int) -> None:
        right, deadline = {"plan": plan, "credit": credit, "meter": plan + credit}, time.monotonic() + 60
        while True:
            rows = HTTP.get(f"{self.admin}/v1/usage", params={"customer": customer}).json()["usage"]
            found = dict.fromkeys(right, 0) | {row["policy"]: row["used"] for row in rows}
            if found == right:
                return
            assert time.monotonic() < deadline, (found, right)
            time.sleep(0.1)


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    settings = {"policies": str(HERE / "credit.yaml"), "receipts": {"ttl": "1m"}}
    with one_region(tmp_path_factory.mktemp("region"), redis_timeout="5s", **settings) as (url, _):
        yield url


@pytest.fixture
def shop(region: str) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(region, stack)


@pytest.mark.parametrize("language", LANGUAGES)
def test_a_decision_says_what_each_source_has_paid(shop: Shop, language: str) -> None:
    customer = shop.customer()
    calls = [shop.begin(language, customer, tokens) for tokens in (900, 300, 50, 251)]
    paid = [call.paid for call in calls]
    assert [(of["plan"], of["credit"]) for of in paid] == [(900, 0), (100, 200), (0, 50), (0, 0)]
    assert all(len(of) == 2 for of in paid)
    assert shop.begin(language, "without-credit", 1).paid == {}


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("receipt", ["always", "never"])
@pytest.mark.parametrize(("estimate", "cost"), [(1200, 1050), (1200, 700), (1200, 1300), (900, 1100)])
def test_credit_pays_only_what_the_quota_lacks_of_the_true_cost(
    shop: Shop, language: str, receipt: str, estimate: int, cost: int
) -> None:
    """Without a receipt, the call reports the difference."""
    customer = shop.customer()
    assert shop.begin(language, customer, estimate, receipt).end(cost)
    shop.bills(customer, min(cost, 1000), max(cost - 1000, 0))


@pytest.mark.parametrize("language", LANGUAGES)
def test_a_call_waits_for_the_next_window_although_credit_never_grows(shop: Shop, language: str) -> None:
    customer = shop.customer("caps", "extra", 10)
    # Each needs a window of its own, and the third leaves 10 of the long quota.
    for _ in range(3):
        assert shop.wait(language, "caps", customer, 80).result(60)
    assert not shop.wait(language, "caps", customer, 21).result(60)
    assert shop.wait(language, "caps", customer, 20).result(60)


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize("change", ["settlement", "top-up"])
def test_a_call_wakes_when_quotas_and_credit_together_have_room(shop: Shop, language: str, change: str) -> None:
    # A new day would bring a new quota.
    eventually(lambda: time.time() % 86_400 < 86_340, 70)
    customer = shop.customer("day", "spare", 30)
    estimate = shop.client.check("day", {"customer": customer}, costs={"tokens": 110})
    assert estimate.paid == {"day": 100, "year": 100, "spare": 10}
    call = shop.wait(language, "day", customer, 60)
    time.sleep(1.5)
    assert not call.done()
    if change == "settlement":
        assert shop.client.settle(estimate, {"tokens": 70})
    else:
        shop.office.top_up("spare", {"customer": customer}, amount=40, id="more")
    assert call.result(20)


def test_calls_that_outlast_their_receipts(shop: Shop) -> None:
    cases = [(language, shop.customer(), cost) for language in LANGUAGES for cost in (700, 1050, 1300)]
    calls = [shop.begin(language, customer, 1200) for language, customer, _ in cases]
    with Client(shop.url, on_failure="closed", timeout=30) as client:
        last = client.check("llm", {"customer": "last"}, costs={"tokens": 1})
    settlement = {"receipt": last.answer["receipt"], "costs": {"tokens": 1}}
    eventually(lambda: HTTP.post(f"{shop.url}/v1/settle", json=settlement).json()["settled"] is False, 240)
    assert all(call.end(cost) for call, (_, _, cost) in zip(calls, cases, strict=True))
    for _, customer, cost in cases:
        shop.bills(customer, min(cost, 1000), max(cost - 1000, 0))


def test_calls_without_receipts_that_begin_while_redis_is_away(tmp_path: Path) -> None:
    """The region charges their estimates when Redis is back, so they must report only the difference."""
    with ExitStack() as stack:
        port = free_ports(5)
        redis = Redis(tmp_path, port + 4, stack)
        redis.start()
        region = daemon(tmp_path, port, redis_timeout="5s", policies=str(HERE / "credit.yaml"))
        shop = Shop(stack.enter_context(region), stack)
        customers = {language: shop.customer() for language in LANGUAGES}
        redis.stop(saves=True)
        eventually(lambda: HTTP.get(f"{shop.admin}/readyz").status_code == 503, 60)
        calls = {name: shop.begin(language, name, 600, "never") for language, name in customers.items()}
        redis.start()
        for customer, call in calls.items():
            shop.bills(customer, 600, 0)
            assert call.end(50)
            shop.bills(customer, 50, 0)
