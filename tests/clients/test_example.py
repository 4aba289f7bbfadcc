"""clients/python/example: its own tests, and its bills under hang-ups, changes of plan and Redis restarts.

`EXAMPLE_SEED` chooses other requests and hang-ups.
"""

import hmac
import json
import os
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from apps.example_prices import micros_of
from processes import HTTP, eventually, free_ports
from servers import Redis, admin_of, calling, daemon, serving
from support import HERE

EXAMPLE = HERE.parents[1] / "clients/python/example"
SEED = os.environ.get("EXAMPLE_SEED", "1")
SECRET = "the secret of the tests' payment provider"
MODELS = ("small", "large")
#: The free plan. All amounts are in millionths of a dollar.
FREE = 250_000
PATIENCE = 180


def test_its_own_tests(tmp_path: Path) -> None:
    (tmp_path / "quorate").symlink_to(os.environ["DAEMON_BINARY"])
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = [sys.executable, "-m", "pytest", "--quiet", "-p", "no:cacheprovider"]
    subprocess.run(command, cwd=EXAMPLE, env=os.environ | variables, check=True)


class Service:
    """The example, its payment provider and its callers."""

    def __init__(self, url: str, admin: str, database: Path) -> None:
        self.url, self.admin, self.database = url, admin, database
        self.keys: dict[str, list[str]] = {}
        #: By account, which is an organisation and a model.
        self.received = Counter[str]()
        #: By how the request ended.
        self.endings = Counter[str]()
        self.lock = threading.Lock()

    def sign_up(self, name: str, *, plan: str = "free", credit: int = 0) -> None:
        program = f"import accounts; print(*(accounts.create_key({name!r}) for _ in range(3)))"
        environment = os.environ | {"ACCOUNTS_DB": str(self.database)}
        keys = subprocess.check_output([sys.executable, "-c", program], cwd=EXAMPLE, env=environment)
        self.keys[name] = keys.decode().split()
        self.notify("plan.changed", organisation=name, plan=plan, version=1)
        if credit:
            self.notify("credit.bought", organisation=name, payment=name, cents=credit // 10_000)

    def notify(self, kind: str, **data: object) -> None:
        """Sends the event until it is taken, and then once more."""
        body, timestamp = json.dumps({"type": kind, "data": data}), str(int(time.time()))
        signature = hmac.new(SECRET.encode(), f"{timestamp}.{body}".encode(), "sha256").hexdigest()
        event = {"content": body, "headers": {"webhook-timestamp": timestamp, "webhook-signature": signature}}
        for _ in range(2):
            eventually(lambda: HTTP.post(f"{self.url}/webhooks/payments", **event).is_success, PATIENCE)

    def call(self, name: str, dice: random.Random) -> None:
        model, key, resets = dice.choice(MODELS), dice.choice(self.keys[name]), dice.random() < 0.5
        prompt = "cached " * dice.randrange(2000) + "\n" + "word " * dice.randrange(4000)
        max_tokens = dice.choice([5, 60, 60, 800])
        # It hangs up after so many events. With 0 it does not wait for the answer.
        events = dice.choice([0, 1, dice.randrange(2, 20), dice.randrange(2, 60), 70])
        pause = dice.uniform(0, 0.05)
        body = json.dumps({"model": model, "prompt": prompt, "max_tokens": max_tokens})
        headers = [f"authorization: Bearer {key}", f"x-account: {name}/{model}", "connection: close"]
        headers += ["content-type: application/json", f"content-length: {len(body)}"]
        read = b""
        with calling(f"{self.url}/v1/chat", *headers, method="POST", body=body, resets=resets) as caller:
            while read.count(b"data: ") < events and (more := caller.recv(65536)):
                read += more
            time.sleep(pause)
        status = read[9:12].decode() or "unanswered"
        ending = status if status != "200" else "whole" if b'"done"' in read else "cut"
        with self.lock:
            self.received[f"{name}/{model}"] += micros_of(model, read)
            self.endings[ending] += 1
        if status not in ("200", "unanswered"):
            time.sleep(0.2)

    @contextmanager
    def crowd(self, *names: str) -> Iterator[None]:
        """Two callers for each organisation. At the end, the service is done with their requests."""
        stop = threading.Event()

        def keep_calling(name: str, number: int) -> None:
            dice = random.Random(f"{SEED} {name} {number}")
            while not stop.is_set():
                self.call(name, dice)

        with ThreadPoolExecutor(2 * len(names)) as threads:
            callers = [threads.submit(keep_calling, name, number) for name in names for number in range(2)]
            try:
                yield
            finally:
                stop.set()
                for caller in callers:
                    caller.result()
        eventually(lambda: HTTP.get(f"{self.url}/sent").json()["open"] == 0, PATIENCE)

    def sent(self, name: str, *models: str) -> int:
        micros = HTTP.get(f"{self.url}/sent").json()["micros"]
        return sum(micros.get(f"{name}/{model}", 0) for model in models or MODELS)

    def send(self, micros: int, *names: str) -> None:
        """Waits until each of these has been sent tokens for so much more money."""
        goals = {name: self.sent(name) + micros for name in names}
        eventually(lambda: all(self.sent(name) >= goal for name, goal in goals.items()), PATIENCE)

    def rows(self, name: str, *policies: str, **values: str) -> tuple[int, bool]:
        """Their sum, and whether one is marked."""
        rows = []
        for policy in policies:
            answer = HTTP.get(f"{self.admin}/v1/usage", params={"customer": name, "policy": policy, **values})
            rows += answer.raise_for_status().json()["usage"]
        return sum(row["used"] for row in rows), any(row["lost"] or row["incomplete"] for row in rows)

    def withholds(self, policy: str) -> bool:
        quotas = HTTP.get(f"{self.admin}/v1/withheld").raise_for_status().json()["withheld"]
        return any(quota["policy"] == policy for quota in quotas)

    def books(self, name: str) -> dict[str, tuple[int, int, bool]]:
        """For the bill and for each model: what was sent, what was counted, and whether that is marked."""
        books = {f"{name}'s bill": (self.sent(name), *self.rows(name, "month", "credit"))}
        for model in MODELS:
            books[f"{name}/{model}"] = (self.sent(name, model), *self.rows(name, "by-model", model=model))
        return books

    def audit(self, names: list[str], is_right: Callable[[int, int, bool], bool]) -> dict[str, object]:
        """Gives the books that stay wrong."""
        wrong: dict[str, object] = {}

        def are_right() -> bool:
            books = {title: book for name in names for title, book in self.books(name).items()}
            wrong.clear()
            wrong.update({title: book for title, book in books.items() if not is_right(*book)})
            return not wrong

        with suppress(AssertionError):
            eventually(are_right, 60)
        return wrong


def is_exact(sent: int, counted: int, is_marked: bool) -> bool:
    return sent == counted and not is_marked


def is_exact_or_marked(sent: int, counted: int, is_marked: bool) -> bool:
    return sent == counted or is_marked


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[tuple[Service, Redis]]:
    # A new month would bring new quotas.
    eventually(lambda: time.gmtime().tm_mon == time.gmtime(time.time() + 600).tm_mon, 660)
    with ExitStack() as stack:
        port, database = free_ports(5), tmp_path / "accounts.db"
        redis = Redis(tmp_path, port + 4, stack)
        redis.start()
        region = daemon(tmp_path, port, redis_timeout="5s", policies=str(EXAMPLE / "policies.yaml"))
        url = stack.enter_context(region)
        variables = {"QUORATE_URL": url, "QUORATE_ADMIN_URL": admin_of(url), "WEBHOOK_SECRET": SECRET}
        variables |= {"ACCOUNTS_DB": str(database), "PYTHONPATH": f"{EXAMPLE}:{os.environ['PYTHONPATH']}"}
        service = stack.enter_context(serving("uvicorn", "example_counted", **variables))
        yield Service(service, admin_of(url), database), redis


@pytest.mark.parametrize("restart", ["none", "with its data", "without its data"])
def test_the_tokens_sent_are_billed_and_metered(shop: tuple[Service, Redis], restart: str) -> None:
    service, redis = shop
    service.sign_up("steady", plan="scale", credit=25_000_000)
    service.sign_up("crossing", credit=25_000_000)
    service.sign_up("upgrading", credit=25_000_000)
    service.sign_up("downgrading", plan="pro", credit=25_000_000)
    service.sign_up("broke", credit=50_000)
    solvent = ["steady", "crossing", "upgrading", "downgrading"]
    with service.crowd(*solvent, "broke"):
        service.send(FREE + 75_000, *solvent)
        if restart != "none":
            redis.stop(saves=restart == "with its data")
            service.send(50_000, "steady")
            redis.start()
        service.send(75_000, *solvent)
        # Until lost tokens are given back, a lowered quota does not know all that was spent.
        eventually(lambda: not service.withholds("month"), PATIENCE)
        service.notify("plan.changed", organisation="upgrading", plan="pro", version=2)
        service.notify("plan.changed", organisation="downgrading", plan="free", version=2)
        service.send(125_000, *solvent)
    # No restart may mark the rows of a later customer.
    service.sign_up("later", credit=25_000_000)
    with service.crowd("later"):
        service.send(FREE + 150_000, "later")

    assert service.audit(["later"], is_exact) == {}
    is_right = is_exact_or_marked if restart == "without its data" else is_exact
    assert service.audit([*solvent, "broke"], is_right) == {}
    for name in service.keys:
        print(service.books(name), [service.rows(name, policy)[0] for policy in ("month", "credit")])
    print(service.endings)

    # The run has had all the cases, and the right source has paid.
    assert {"whole", "cut", "unanswered", "429"} <= set(service.endings) and "500" not in service.endings
    assert all(micros <= service.sent(*account.split("/")) for account, micros in service.received.items())
    credit = {name: service.rows(name, "credit")[0] for name in service.keys}
    assert credit["steady"] == 0 and credit["broke"] <= 50_000, credit
    assert all(credit[name] > 0 for name in ("crossing", "upgrading", "downgrading", "later")), credit
    assert service.rows("upgrading", "month")[0] > FREE
    assert service.rows("later", "month")[0] == FREE
    if restart == "none":
        assert service.rows("crossing", "month")[0] == FREE
