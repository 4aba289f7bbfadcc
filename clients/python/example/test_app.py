"""Tests the service on a real server, against `quorate dev`. Each test has an organisation of its own."""

import hmac
import json
import os
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import accounts
import httpx
import pytest

HERE = Path(__file__).parent
SECRET = secrets.token_hex(32)
#: The seconds that a busy machine may need for any one step.
PATIENCE = 60
#: A stream of 40 seconds.
LONG: dict[str, Any] = {"model": "large", "max_tokens": 4000}
#: It costs $0.245025, so the free plan's $0.25 for five hours pays for one.
DEAR: dict[str, Any] = {"model": "large", "prompt": "a " * 49_000, "max_tokens": 1}


@contextmanager
def running(*command: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, cwd=HERE, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture(scope="session")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    with ExitStack() as stack:
        command = "quorate dev --regions 1 --policies policies.yaml --base-port 0 --json"
        dev = stack.enter_context(running(*command.split(), stdout=subprocess.PIPE))
        assert dev.stdout and (line := dev.stdout.readline()), "quorate dev has not started"
        (region,) = json.loads(line)["regions"]

        environment = stack.enter_context(pytest.MonkeyPatch.context())
        environment.setenv("QUORATE_URL", region["http"])
        environment.setenv("QUORATE_ADMIN_URL", region["admin"])
        environment.setenv("WEBHOOK_SECRET", SECRET)
        environment.setenv("ACCOUNTS_DB", os.fspath(tmp_path_factory.mktemp("accounts") / "accounts.db"))
        # `TestClient` reads each answer to its end, so it could not hang up. Requests wait on this socket
        # until the server has started.
        with socket.create_server(("127.0.0.1", 0)) as listener:
            url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
            server = f"-m uvicorn app:app --fd {fd} --no-access-log --timeout-graceful-shutdown 5"
            stack.enter_context(running(sys.executable, *server.split(), pass_fds=[fd]))
        yield stack.enter_context(httpx.Client(base_url=url, timeout=PATIENCE, trust_env=False))


class Organisation:
    """A customer of the service, and its payment provider."""

    def __init__(self, service: httpx.Client) -> None:
        self.service, self.name = service, f"R&D/../Zoë {secrets.token_hex(8)}"
        self.key = accounts.create_key(self.name)

    def stream(self, key: str = "", **body: object) -> AbstractContextManager[httpx.Response]:
        body = {"model": "small", "prompt": "one two three"} | body
        return self.service.stream("POST", "/v1/chat", json=body, headers=self.headers(key))

    def chat(self, key: str = "", **body: object) -> httpx.Response:
        with self.stream(key, **body) as answer:
            answer.read()
        return answer

    def headers(self, key: str = "") -> dict[str, str]:
        return {"authorization": f"Bearer {key or self.key}"}

    def notify(self, kind: str, *, secret: str = SECRET, age: int = 0, **data: object) -> int:
        body = json.dumps({"type": kind, "data": {"organisation": self.name, **data}})
        timestamp = str(int(time.time()) - age)
        signature = hmac.new(secret.encode(), f"{timestamp}.{body}".encode(), "sha256").hexdigest()
        headers = {"webhook-timestamp": timestamp, "webhook-signature": signature}
        return self.service.post("/webhooks/payments", content=body, headers=headers).status_code

    def usage_once(self, holds: Callable[[Any], bool]) -> Any:
        """A call is settled just after its answer, and shows in the usage about a second later."""
        deadline = time.monotonic() + PATIENCE
        while True:
            page = self.service.get("/v1/usage", headers=self.headers()).raise_for_status().json()
            if holds(page):
                return page
            assert time.monotonic() < deadline, page
            time.sleep(0.25)

    def has(self, field: str, *, month: str, credit: str = "0") -> None:
        """Waits until this field of the two balances has these dollars."""
        self.usage_once(lambda page: balances(page, field) == (Decimal(month), Decimal(credit)))


def balances(page: Any, field: str) -> tuple[Decimal, Decimal]:
    return Decimal(page["balances"]["month"][field]), Decimal(page["balances"].get("credit", {}).get(field, 0))


def by_model(page: Any) -> dict[str, str]:
    rows = page["days"]
    models = {row["model"] for row in rows}
    return {model: str(sum(Decimal(row["used"]) for row in rows if row["model"] == model)) for model in models}


@pytest.fixture
def acme(service: httpx.Client) -> Organisation:
    return Organisation(service)


@pytest.fixture
def one_window() -> None:
    """Waits for the next five hours, if these end soon."""
    if (left := -time.time() % (5 * 3600)) < PATIENCE:
        time.sleep(left + 2)


def test_the_keys_of_an_organisation_share_its_bill(acme: Organisation) -> None:
    assert acme.chat().text.endswith('data: {"type": "done", "usd": "0.000103"}\n\n')
    assert acme.chat(accounts.create_key(acme.name), model="large", max_tokens=50).is_success
    acme.has("used", month="0.001368")
    page = acme.usage_once(lambda page: by_model(page) == {"small": "0.000103", "large": "0.001265"})
    assert (page["plan"], page["may_be_inexact"]) == ("free", False)
    assert page["balances"]["month"]["end"].endswith("-01T00:00:00Z") and page["balances"]["credit"]["end"] is None
    assert Organisation(acme.service).usage_once(bool)["days"] == []


def test_input_cached_input_and_output_have_their_own_prices(acme: Organisation) -> None:
    assert acme.chat(model="large", prompt="earlier " * 1001 + "\none two three", max_tokens=10).is_success
    # In millionths of a dollar, 3 * 5 + 1,001 * 0.5 + 10 * 25, rounded up.
    acme.has("used", month="0.000766")


def test_wrong_requests_cost_nothing(acme: Organisation) -> None:
    assert acme.chat("sk-unknown").status_code == 401
    assert acme.service.get("/v1/usage").status_code == 401
    assert acme.chat(model="made-up").status_code == 422
    assert acme.chat(max_tokens=-1000).status_code == 422
    assert acme.chat().is_success
    acme.has("used", month="0.000103")


def test_a_caller_that_hangs_up_pays_for_what_was_sent(acme: Organisation) -> None:
    with acme.stream(**LONG) as answer:
        lines = answer.iter_lines()
        next(line for line in lines if '"text"' in line)
        acme.has("held", month="0.100015")
    acme.has("held", month="0")
    acme.usage_once(lambda page: Decimal("0.00004") <= balances(page, "used")[0] < Decimal("0.1"))


def test_the_free_plan_has_two_streams(acme: Organisation) -> None:
    with acme.stream(**LONG) as first, acme.stream(**LONG) as second:
        assert [first.status_code, second.status_code, acme.chat().status_code] == [200, 200, 429]
    acme.usage_once(lambda _: acme.chat().is_success)


@pytest.mark.usefixtures("one_window")
def test_credit_pays_for_what_the_five_hours_lack(acme: Organisation) -> None:
    assert acme.chat(**DEAR).is_success
    denied = acme.chat(**DEAR)
    assert (denied.status_code, denied.json()["detail"]) == (429, "a limit is used up")
    assert acme.notify("credit.bought", payment=f"{acme.name}-1", cents=30) == 204
    acme.usage_once(lambda _: acme.chat(**DEAR).is_success)
    acme.has("used", month="0.25", credit="0.24005")
    assert acme.chat(**DEAR).status_code == 429

    assert acme.notify("plan.changed", plan="pro", version=1) == 204
    acme.usage_once(lambda _: acme.chat(**DEAR).is_success)
    acme.has("used", month="0.495025", credit="0.24005")


@pytest.mark.usefixtures("one_window")
def test_a_promotion_is_spent_first_and_its_rest_expires(acme: Organisation) -> None:
    def credit_has(**fields: object) -> None:
        acme.usage_once(lambda page: fields.items() <= page["balances"].get("credit", {}).items())

    soon, later, past = (f"{datetime.now(UTC) + timedelta(seconds=s):%FT%TZ}" for s in (15, 3600, -1))
    assert acme.notify("credit.bought", payment=f"{acme.name}-1", cents=500) == 204
    for code, expires in [("later", later), ("soon", soon), ("soon", later), ("past", past)]:
        assert acme.notify("promotion.granted", code=code, cents=100, expires=expires) == 204
    assert acme.chat(**DEAR).is_success
    acme.usage_once(lambda _: acme.chat(**DEAR).is_success)
    parts = [{"usd": "0.759950", "expires": soon}, {"usd": "1.000000", "expires": later}]
    credit_has(remaining="6.759950", expiring=parts, expired="0.000000")
    credit_has(remaining="6.000000", expiring=parts[1:], expired="0.759950")


def test_a_payment_counts_once_and_keeps_the_plan(acme: Organisation) -> None:
    assert acme.notify("plan.changed", plan="pro", version=1) == 204
    for payment in (1, 1, 2, 1):
        assert acme.notify("credit.bought", payment=f"{acme.name}-{payment}", cents=500) == 204
    acme.has("limit", month="25", credit="10")
    acme.usage_once(lambda page: sum(Decimal(month["bought"]) for month in page["credit"].values()) == 10)


def test_a_late_event_does_not_bring_an_old_plan_back(acme: Organisation) -> None:
    for plan, version in [("pro", 1), ("scale", 2), ("pro", 1)]:
        assert acme.notify("plan.changed", plan=plan, version=version) == 204
    acme.has("limit", month="1000")
    assert acme.notify("plan.changed", plan="free", version=3) == 204
    acme.has("limit", month="1")


def test_only_fresh_events_with_the_right_signature_count(acme: Organisation) -> None:
    assert acme.notify("credit.bought", secret="guessed", payment=f"{acme.name}-1", cents=500) == 400
    assert acme.notify("credit.bought", age=3600, payment=f"{acme.name}-2", cents=500) == 400
    assert acme.notify("invoice.printed") == 204
    assert acme.notify("credit.bought", payment=f"{acme.name}-3", cents=7) == 204
    acme.has("limit", month="1", credit="0.07")
