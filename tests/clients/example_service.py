"""clients/python/example on real processes, with its payment provider and its callers.

`EXAMPLE_SEED` chooses other requests, hang-ups and times of faults.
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
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from apps.example_prices import micros_of
from clock import Clock
from processes import HTTP, eventually
from servers import admin_of, calling, daemon, serving
from support import HERE

EXAMPLE = HERE.parents[1] / "clients/python/example"
SEED = os.environ.get("EXAMPLE_SEED", "1")
SECRET = "the secret of the tests' payment provider"
MODELS = ("small", "large")
#: The free plan's cap for five hours. All amounts are in millionths of a dollar.
FREE = 250_000
PATIENCE = 180


def a_turn() -> int:
    """A time at which a window of five hours begins, well within a month."""
    hours = 5 * 3600
    turns = range(int(time.time()) // hours * hours + hours, 2**62, hours)
    return next(turn for turn in turns if 2 <= time.gmtime(turn).tm_mday <= 27)


class Service:
    """The example, its payment provider and its callers."""

    def __init__(self, url: str, admin: str, database: Path, clock: Clock) -> None:
        self.url, self.admin, self.database, self.clock = url, admin, database, clock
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
        body, timestamp = json.dumps({"type": kind, "data": data}), str(int(self.clock.now()))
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
        eventually(lambda: not any(map(HTTP.get(f"{self.url}/sent").json()["open"].get, names)), PATIENCE)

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

    def page(self, name: str) -> Any:
        """What the organisation sees of its usage. That page has a limit of its own."""
        headers = {"authorization": f"Bearer {self.keys[name][0]}"}
        while (answer := HTTP.get(f"{self.url}/v1/usage", headers=headers)).status_code == 429:
            time.sleep(0.2)
        return answer.raise_for_status().json()

    def withholds(self, *policies: str) -> bool:
        quotas = HTTP.get(f"{self.admin}/v1/withheld").raise_for_status().json()["withheld"]
        return any(quota["policy"] in policies for quota in quotas)

    def books(self, name: str) -> dict[str, tuple[int, int, bool]]:
        """For the bill by either cap, and each model: what was sent, what was counted, and whether that is marked."""
        books = {f"{name}'s bill": (self.sent(name), *self.rows(name, "month", "credit"))}
        books[f"{name}'s five hours"] = (self.sent(name), *self.rows(name, "five-hours", "credit"))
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


@contextmanager
def example(folder: Path, port: int, clock: Clock, **settings: Any) -> Iterator[Service]:
    """Starts it with a region, whose `port` and `settings` are those of `daemon`."""
    with daemon(folder, port, redis_timeout="5s", policies=str(EXAMPLE / "policies.yaml"), **settings) as url:
        database = folder / "accounts.db"
        variables = {"QUORATE_URL": url, "QUORATE_ADMIN_URL": admin_of(url), "WEBHOOK_SECRET": SECRET}
        variables |= {"ACCOUNTS_DB": str(database), "PYTHONPATH": f"{EXAMPLE}:{os.environ['PYTHONPATH']}"}
        with serving("uvicorn", "example_counted", **variables) as service:
            yield Service(service, admin_of(url), database, clock)


def is_exact(sent: int, counted: int, is_marked: bool) -> bool:
    return sent == counted and not is_marked
