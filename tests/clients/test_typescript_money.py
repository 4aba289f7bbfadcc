"""An Express application against its provider's ledger, while it is killed, and the daemon and Redis are away.

`OUTAGE_SECONDS=300` keeps the daemon away for that long.
"""

import os
import signal
import socket
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import Queue
from threading import Thread
from typing import NamedTuple

import pytest
from processes import HTTP, eventually, free_ports
from servers import NODE_APPS, Redis, admin_of, calling, daemon, read_until, serving
from support import HERE

OUTAGE_SECONDS = int(os.environ.get("OUTAGE_SECONDS", 0))
#: As in `reseller.ts` and `lapsing.ts`.
ESTIMATE = 4000
#: An estimate lapses a minute after its last sign of life.
PATIENCE = 240
TOKEN = b"~"


class Provider(ThreadingHTTPServer):
    """Streams to each customer the numbers of tokens that the test gives it, until a 0."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Model)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.orders: dict[str, Queue[int]] = defaultdict(Queue)
        self.ledger: Counter[str] = Counter()
        Thread(target=self.serve_forever, daemon=True).start()


class _Model(BaseHTTPRequestHandler):
    server: Provider

    def do_GET(self) -> None:
        customer = self.path.removeprefix("/")
        self.send_response_only(200)
        self.end_headers()
        while tokens := self.server.orders[customer].get():
            self.server.ledger[customer] += tokens
            self.wfile.write(TOKEN * tokens)


class Row(NamedTuple):
    used: int
    held: int = 0
    abandoned: int = 0


class Shop:
    """One region, the provider and the application. Each customer has at most one stream at a time."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack, self._port = folder, stack, free_ports(5)
        self.provider, self.redis = Provider(), Redis(folder, self._port + 4, stack)
        stack.callback(self.provider.shutdown)
        self._daemon = stack.enter_context(ExitStack())
        self._callers: dict[str, socket.socket] = {}
        self.redis.start()
        self.start_daemon()
        self.start_app()

    def start_daemon(self) -> None:
        self._daemon.close()
        settings = {"policies": str(HERE / "ledger.yaml"), "receipts": {"ttl": "1m"}}
        self.url = self._daemon.enter_context(daemon(self._folder, self._port, redis_timeout="5s", **settings))

    def kill_daemon(self) -> None:
        """Its ports refuse connections, and no other process can take them."""
        self._daemon.close()
        for port in range(self._port, self._port + 4):
            holder = self._daemon.enter_context(socket.socket())
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(("127.0.0.1", port))
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)

    def start_app(self) -> None:
        variables = {"QUORATE_URL": self.url, "PROVIDER_URL": self.provider.url}
        self.app = self._stack.enter_context(serving("node", "reseller", **variables))

    def kill_app(self) -> None:
        os.kill(HTTP.get(f"{self.app}/pid").json(), signal.SIGKILL)

    def begin(self, customer: str, tokens: int) -> None:
        self.provider.orders[customer].put(tokens)
        self._callers[customer] = self._stack.enter_context(calling(f"{self.app}/chat?customer={customer}"))
        read_until(self._callers[customer], TOKEN, tokens)

    def end(self, customer: str, tokens: int) -> None:
        for order in (tokens, 0):
            self.provider.orders[customer].put(order)
        read_until(self._callers[customer], b"0\r\n\r\n")

    def row(self, customer: str, policy: str = "tokens") -> Row:
        answer = HTTP.get(f"{admin_of(self.url)}/v1/usage", params={"customer": customer, "policy": policy})
        return Row(*(sum(row[field] for row in answer.raise_for_status().json()["usage"]) for field in Row._fields))

    def has(self, customer: str, right: Row, policy: str = "tokens") -> None:
        with suppress(AssertionError):
            eventually(lambda: self.row(customer, policy) == right, PATIENCE)
        assert self.row(customer, policy) == right, (customer, policy)

    def bills_the_ledger(self, customer: str, requests: int = 1) -> None:
        """An estimate may have lapsed before its settlement came."""
        with suppress(AssertionError):
            eventually(lambda: self.row(customer)[:2] == (self.provider.ledger[customer], 0), PATIENCE)
        print(f"{customer}: the ledger has {self.provider.ledger[customer]}, and Quorate {self.row(customer)}")
        assert self.row(customer)[:2] == (self.provider.ledger[customer], 0), customer
        self.has(customer, Row(requests), "requests")


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(tmp_path, stack)


def test_nothing_is_overbilled(shop: Shop) -> None:
    # The application dies with streams open. Their estimates lapse while the rest goes on.
    shop.begin("told", 70)
    shop.has("told", Row(ESTIMATE, held=ESTIMATE))
    eventually(lambda: HTTP.get(f"{shop.app}/signs-of-life").json() > 0, PATIENCE)
    shop.begin("untold", 30)
    shop.has("untold", Row(ESTIMATE, held=ESTIMATE))
    shop.kill_app()
    shop.start_app()

    for customer in ("ends-without-daemon", "outlasts-daemon", "ends-without-redis", "outlasts-all"):
        shop.begin(customer, 100)
        shop.has(customer, Row(ESTIMATE, held=ESTIMATE))
    for _ in range(20):
        HTTP.get(f"{shop.app}/models?customer=plain").raise_for_status()
    shop.has("plain", Row(20), "requests")

    shop.kill_daemon()
    shop.end("ends-without-daemon", 11)
    shop.begin("passes", 200)
    shop.end("passes", 12)
    shop.begin("passes-and-outlasts", 300)
    for _ in range(20):
        HTTP.get(f"{shop.app}/models?customer=plain").raise_for_status()
    for _ in range(OUTAGE_SECONDS):
        time.sleep(1)
        for customer in ("outlasts-daemon", "passes-and-outlasts", "ends-without-redis", "outlasts-all"):
            shop.provider.orders[customer].put(1)
    shop.start_daemon()
    for customer in ("outlasts-daemon", "passes-and-outlasts"):
        shop.end(customer, 13)
    for customer in ("ends-without-daemon", "outlasts-daemon", "passes", "passes-and-outlasts"):
        shop.bills_the_ledger(customer)
    shop.has("plain", Row(40), "requests")

    shop.redis.stop(saves=True)
    shop.end("ends-without-redis", 14)
    shop.redis.start()
    shop.bills_the_ledger("ends-without-redis")

    for customer in ("told", "untold"):
        eventually(lambda name=customer: shop.row(name).held == 0, PATIENCE)
        row, served = shop.row(customer), shop.provider.ledger[customer]
        print(f"{customer}: the ledger has {served}, and Quorate {row}")
        assert row.used <= served and row.used + row.abandoned == ESTIMATE
    assert shop.row("told").used == 70

    shop.end("outlasts-all", 15)
    shop.bills_the_ledger("outlasts-all")


def test_estimates_that_lapse_before_their_true_costs_come(shop: Shop) -> None:
    program = ["node", NODE_APPS / "lapsing.js", shop.url]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        try:
            shop.has("in-doubt", Row(8, abandoned=ESTIMATE))
            shop.has("late", Row(0, abandoned=ESTIMATE))
            assert node.communicate(timeout=60)[0] == "true true\n"
        finally:
            node.kill()
    eventually(lambda: shop.row("late").used == 30)
    for customer in ("in-doubt", "late"):
        eventually(lambda name=customer: shop.row(name, "requests")[:2] == (1, 0))
