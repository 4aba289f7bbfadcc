"""Who pays in the example, through hang-ups, a failover of Redis, a window's turn, an expiry and a rollover.

The processes' clock starts shortly before five hours turn. For some customers the month ends then too.
"""

import os
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

import pytest
from clock import Clock
from example_service import EXAMPLE, FREE, PATIENCE, SEED, Service, a_turn, example, is_exact
from processes import HTTP, eventually, free_ports
from quorate import BackOffice, UsageRow
from servers import WatchedRedis

#: The seconds from the start to the turn, and from the turn to the promotions' end. A month's row is final a minute
#: after the turn, so the second of these costs no time.
LEAD, PROMOTED = 30, 40
BOUGHT = 25_000_000
#: By organisation. Only `modest` spends all of its promotion. `resting` makes no call while its own expires.
PROMOTIONS = {"modest": 100_000, "steady": 20_000_000, "resting": 20_000_000}
#: The month of `steady`, which runs out before its second five hours do.
SHORT_MONTH = 400_000
#: The pro plan's month.
PRO = 25_000_000
#: What the two callers of an organisation can have open.
ESTIMATES = 2 * (6000 * 5 + 800 * 25)


class Shop(NamedTuple):
    service: Service
    redis: WatchedRedis
    office: BackOffice
    turn: int


class Paid(NamedTuple):
    """By what the organisation sees on its page."""

    promotion: int
    bought: int


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    turn, port = a_turn(), free_ports(7)
    clock = Clock(tmp_path, monkeypatch, turn - LEAD)
    with ExitStack() as stack:
        redis = WatchedRedis(tmp_path, port + 4, stack)
        service = stack.enter_context(example(tmp_path, port, clock, redis_url=redis.url, receipts={"ttl": "1m"}))
        yield Shop(service, redis, stack.enter_context(BackOffice(service.admin)), turn)


def time_of(seconds: int) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def micros(dollars: str) -> int:
    return int(Decimal(dollars).scaleb(6))


def expiring(service: Service, name: str) -> list[tuple[int, datetime]]:
    parts = service.page(name)["balances"]["credit"]["expiring"]
    return [(micros(part["usd"]), datetime.fromisoformat(part["expires"])) for part in parts]


def paid(service: Service, name: str) -> Paid:
    credit = service.page(name)["balances"]["credit"]
    dated = sum(micros(part["usd"]) for part in credit["expiring"])
    return Paid(PROMOTIONS[name] - dated - micros(credit["expired"]), BOUGHT - (micros(credit["remaining"]) - dated))


def rows(office: BackOffice, name: str, policy: str) -> list[UsageRow]:
    return sorted(office.usage(customer=name, policy=policy), key=lambda row: row.start)


def roll_over(service: Service) -> str:
    """Gives its warnings."""
    environment = os.environ | {"QUORATE_ADMIN_URL": service.admin}
    command = [sys.executable, EXAMPLE / "rollover.py"]
    return subprocess.run(command, env=environment, stderr=subprocess.PIPE, text=True, check=True).stderr


def quorate(service: Service, *words: str) -> int:
    return subprocess.run([os.environ["DAEMON_BINARY"], *words, "--admin", service.admin]).returncode


def sign_up(shop: Shop) -> None:
    service, _, office, turn = shop
    for name, amount in PROMOTIONS.items():
        service.sign_up(name, credit=BOUGHT)
        promotion = {"code": "spring", "cents": amount // 10_000, "expires": time_of(turn + PROMOTED).isoformat()}
        service.notify("promotion.granted", organisation=name, **promotion)
    office.set_customer("steady", limits={"month": SHORT_MONTH})
    # Their months end at the turn. Only `renewing` has a paid plan, and is still a customer at the rollover.
    for name, plan in {"renewing": "pro", "leaving": "pro", "free": "free"}.items():
        office.set_customer(name, anchor=time_of(turn))
        service.sign_up(name, plan=plan)


def fail_over(shop: Shop) -> dict[str, int]:
    """Gives what each organisation was sent while Redis was away."""
    service, redis, _, turn = shop
    before = {name: service.sent(name) for name in service.keys}
    print(f"the primary is killed {service.clock.now() - turn:+.1f} s from the turn")
    redis.kill_primary()
    eventually(lambda: redis.has_failed_over() and HTTP.get(f"{service.admin}/readyz").is_success, PATIENCE)
    return {name: service.sent(name) - sent for name, sent in before.items()}


def test_the_plan_the_promotion_and_bought_credit_pay_for_what_was_sent(shop: Shop) -> None:
    service, _, office, turn = shop
    clock, expiry, dice = service.clock, turn + PROMOTED, random.Random(SEED)
    failover = turn + dice.uniform(-6, 6)
    sign_up(shop)
    with service.crowd("modest", "steady", "renewing"):
        with service.crowd("resting"):
            with service.crowd("leaving", "free"):
                service.send(1, "leaving", "free")
            service.send(FREE + ESTIMATES, *PROMOTIONS)
            assert clock.now() < turn, "the machine was too slow to use up the first five hours"
            clock.sleep_until(failover)
            in_outage = fail_over(shop)
            clock.sleep_until(turn + 1)
            service.send(FREE + ESTIMATES, *PROMOTIONS)

        # Until its date, the promotion has paid all that the plan has not.
        assert service.audit(["resting"], is_exact) == {}
        promoted = service.sent("resting") - service.rows("resting", "month")[0]
        eventually(lambda: paid(service, "resting") == Paid(promoted, bought=0))
        assert expiring(service, "resting") == [(PROMOTIONS["resting"] - promoted, time_of(expiry))]
        assert roll_over(service) == "" and expiring(service, "renewing") == []
        assert clock.now() < expiry - 2, "the machine was too slow to use up the second five hours"

        clock.sleep_until(expiry - 2)
        sent_before = service.sent("steady")
        clock.sleep_until(expiry + 2)
        sent_after = service.sent("steady")
        with service.crowd("resting"):
            service.send(2 * ESTIMATES, *PROMOTIONS)

    assert service.audit(list(service.keys), is_exact) == {}
    assert {"whole", "cut", "unanswered"} <= set(service.endings) and "500" not in service.endings
    assert all(amount <= service.sent(*account.split("/")) for account, amount in service.received.items())
    plan = {name: service.rows(name, "month")[0] for name in service.keys}
    eventually(lambda: all(plan[name] + sum(paid(service, name)) == service.sent(name) for name in PROMOTIONS))
    credit = {name: paid(service, name) for name in PROMOTIONS}
    hours = {name: [row.used for row in rows(office, name, "five-hours")] for name in service.keys}
    print(service.endings, hours, credit, in_outage, sep="\n")

    # Credit has paid only past a cap, and the plan has paid beyond one only while Redis was away.
    assert all(sum(hours[name]) == plan[name] for name in service.keys)
    assert all(hours[name][0] >= FREE for name in PROMOTIONS)
    assert hours["modest"][1] >= FREE and hours["resting"][1] >= FREE
    for name, caps in {"modest": 2 * FREE, "resting": 2 * FREE, "steady": SHORT_MONTH}.items():
        assert caps <= plan[name] <= caps + in_outage[name] + ESTIMATES, name
    assert hours["renewing"] == [row.used for row in rows(office, "renewing", "month")]

    # Bought credit has paid only after the promotion.
    assert credit["modest"].promotion == PROMOTIONS["modest"] and credit["resting"].promotion == promoted
    assert sent_before <= plan["steady"] + credit["steady"].promotion <= sent_after + ESTIMATES
    assert all(credit[name].bought > 0 and expiring(service, name) == [] for name in PROMOTIONS)
    assert sum("expired" in change.change for change in office.customer("resting").history) == 1

    eventually(lambda: all(rows(office, name, "month")[0].final for name in ("renewing", "leaving", "free")), PATIENCE)
    assert quorate(service, "customers", "remove", "leaving") == 0
    rest = PRO - hours["renewing"][0]
    for _ in range(3):
        (warning,) = roll_over(service).splitlines()
        assert "leaving" in warning
        assert expiring(service, "renewing") == [(rest, time_of(turn) + timedelta(days=31))]
        assert micros(service.page("renewing")["balances"]["credit"]["limit"]) == rest
    assert all(expiring(service, name) == [] for name in ("free", *PROMOTIONS))
    assert quorate(service, "audit") == 0
