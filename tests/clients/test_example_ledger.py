"""The example's bills against its provider's ledger, when it is killed, the daemon is away, and Redis restarts.

`EXAMPLE_AWAY` gives the seconds for which the daemon stays away.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from apps.example_prices import micros_of
from example_service import EXAMPLE, PATIENCE, SECRET
from processes import eventually, free_ports
from quorate import BackOffice
from servers import Redis, admin_of, calling, daemon, read_until, serving
from support import Link

AWAY = float(os.environ.get("EXAMPLE_AWAY", "3"))
STREAMS = 6
#: In millionths of a dollar: one word of input, and 4,000 tokens of output.
ESTIMATE = 100_005
#: So small that credit holds most of the estimates, and pays most of the bills.
PLAN = 10_000


class Bill(NamedTuple):
    used: int
    held: int
    abandoned: int


class Shop:
    def __init__(self, folder: Path, port: int) -> None:
        self.folder, self.port, self.url = folder, port, f"http://127.0.0.1:{port}"
        self.link, self.office = Link(self.url), BackOffice(admin_of(self.url))
        self.variables = {"QUORATE_URL": self.link.url, "QUORATE_ADMIN_URL": admin_of(self.url), "LEDGER": str(folder)}
        self.variables |= {"WEBHOOK_SECRET": SECRET, "ACCOUNTS_DB": str(folder / "accounts.db")}
        self.variables |= {"PYTHONPATH": f"{EXAMPLE}:{os.environ['PYTHONPATH']}"}

    def start_daemon(self, stack: ExitStack) -> None:
        settings = {"policies": str(EXAMPLE / "policies.yaml"), "receipts": {"ttl": "1m"}}
        stack.enter_context(daemon(self.folder, self.port, redis_timeout="5s", **settings))

    def sign_up(self, name: str) -> str:
        """Gives a key."""
        self.office.set_customer(name, plan="pro", limits={"five-hours": PLAN})
        self.office.top_up("credit", {"customer": name}, amount=25_000_000, id=name)
        program = [sys.executable, EXAMPLE / "accounts.py", name]
        return subprocess.check_output(program, env=os.environ | self.variables, text=True).strip()

    @contextmanager
    def streams(self, app: str, name: str) -> Iterator[None]:
        """A new customer's. Their callers hang up at the end."""
        headers = [f"authorization: Bearer {self.sign_up(name)}", "content-type: application/json"]
        with ExitStack() as callers:
            for number in range(STREAMS):
                body = json.dumps({"model": "large", "prompt": f"{name}.{number}", "max_tokens": 4000})
                call = calling(f"{app}/v1/chat", *headers, f"content-length: {len(body)}", method="POST", body=body)
                read_until(callers.enter_context(call), b'"output"', 20)
            yield

    def served(self, name: str) -> int:
        return sum(micros_of("large", call.read_bytes()) for call in self.folder.glob(f"{name}.*"))

    def bill(self, name: str, *policies: str) -> Bill:
        rows = [row for policy in policies for row in self.office.usage(customer=name, policy=policy)]
        return Bill(*(sum(getattr(row, field) for row in rows) for field in Bill._fields))

    def closed_bill(self, name: str) -> Bill:
        """Waits until nothing is held, and the plan and credit agree with the meter."""

        def bills() -> tuple[Bill, Bill]:
            return self.bill(name, "month", "credit"), self.bill(name, "by-model")

        with suppress(AssertionError):
            eventually(lambda: len(set(both := bills())) == 1 and not both[0].held, PATIENCE)
        paid, metered = bills()
        print(f"{name}: served {self.served(name)}, {paid}, of which credit {self.bill(name, 'credit')}")
        assert paid == metered and not paid.held
        return paid

    def is_exact(self, name: str) -> None:
        with suppress(AssertionError):
            eventually(lambda: self.bill(name, "month", "credit")[:2] == (self.served(name), 0), PATIENCE)
        assert self.closed_bill(name).used == self.served(name)


def test_nothing_is_overbilled_and_the_difference_is_abandoned(tmp_path: Path) -> None:
    shop = Shop(tmp_path, free_ports(5))
    with ExitStack() as stack:
        (redis := Redis(tmp_path, shop.port + 4, stack)).start()
        shop.start_daemon(region := stack.enter_context(ExitStack()))
        app = stack.enter_context(serving("uvicorn", "example_ledger", **shop.variables))

        with ExitStack() as process:
            doomed = process.enter_context(serving("uvicorn", "example_ledger", **shop.variables))
            with shop.streams(doomed, "killed"):
                eventually(lambda: shop.bill("killed", "by-model").held, PATIENCE)
                # A call's second sign of life follows the answer to its first.
                eventually(lambda: shop.link.calls > 2 * STREAMS, PATIENCE)
                process.close()

        with shop.streams(app, "away"):
            region.close()
        time.sleep(AWAY)
        shop.start_daemon(region)
        shop.is_exact("away")

        with shop.streams(app, "restart"):
            redis.stop(saves=True)
        time.sleep(1)
        redis.start()
        shop.is_exact("restart")

        used, _, abandoned = shop.closed_bill("killed")
        assert 0 < used <= shop.served("killed") <= used + abandoned == STREAMS * ESTIMATE
