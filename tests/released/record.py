#!/usr/bin/env python3
"""Records what a release stores, for the tests that open it with today's code. README.md says how to use it."""

import argparse
import contextlib
import functools
import itertools
import json
import os
import pathlib
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

# The keys of each policy, by its name.
Policies = dict[str, str]
# Does one thing, and returns the seconds until the next time.
Step = Callable[[], float]

DEADLINE_S = 90
SNAPSHOT_INTERVAL_S = 0.5
# A daemon may compact its log at any time, and keeps the last 1,024 entries. So it is copied more often.
COPIES_EVERY = 768
# In Envoy's `RateLimitUnit`.
UNIT_DAY = 4
# From this size on, the changes of the file `unreported` go to a second one.
LARGE_COPY_BYTES = 256 * 1_024
WRONG_CLOCK = pathlib.Path(__file__).resolve().parents[2] / "chaos/src/cluster/wrong_clock.c"

BUSY = {
    "rate": "limit: { rate: 40/s, burst: 80 }, mode: strict, reserve: 30%",
    "loose": "limit: { rate: 20/s, burst: 40 }, mode: approximate, max_overshoot: 10%",
    "small": "limit: { rate: 20/m, burst: 5 }, mode: strict, weights: { a: 2, b: 1, c: 1 }",
    "year": "limit: { quota: 4000, per: year }, mode: strict",
    "window": "limit: { quota: 120, per: 10s }, mode: strict",
    "day": "limit: { quota: 900, per: day }, mode: approximate, max_overshoot: 10%",
    "permits": "limit: { concurrent: 6, ttl: 4s }, mode: strict",
    "split": "limit: { quota: 3000, per: month }, mode: split",
    "log": "limit: { quota: 30, per: 5s, algorithm: sliding_log }, mode: split",
}
LOWERED = {
    "rate": "limit: { rate: 15/s, burst: 30 }, mode: strict, reserve: 30%",
    "year": "limit: { quota: 2500, per: year }, mode: strict, reserve: 20%",
    "permits": "limit: { concurrent: 4, ttl: 2s }, mode: strict",
    "split": "limit: { quota: 3000, per: month }, mode: strict",
    "loose": None,
}
RAISED = {
    "rate": "limit: { rate: 60/s, burst: 200 }, mode: approximate, max_overshoot: 5%",
    "year": "limit: { quota: 9000, per: year }, mode: strict",
    "window": "limit: { quota: 80, per: 7s }, mode: strict",
    "small": "limit: { rate: 20/m, burst: 6 }, mode: split",
}
SINCE_0_2 = {
    "day": "limit: { quota: 900, per: day, time_zone: Asia/Tokyo }, mode: approximate, max_overshoot: 10%",
    "usage": "limit: { rate: 10/s, burst: 50 }, mode: strict, charge: always",
    "staff": "exempt: true",
}
SOLD = "customer_key: k, usage: { keep: 40d }"
SERVED = f"mode: approximate, on_fault: serve, {SOLD}"
SINCE_0_3 = {
    "plan": f"limit: {{ quota: 900, per: month }}, plans: {{ pro: {{ quota: 9000 }} }}, mode: strict, {SOLD}",
    "plan-split": f"limit: {{ quota: 900, per: quarter }}, mode: split, {SOLD}",
    "plan-rate": "limit: { rate: 5/s }, plans: { pro: { rate: 30/s, burst: 90 } }, mode: strict, customer_key: k",
    "credit": f"limit: {{ quota: 0, per: never }}, mode: strict, {SOLD}",
    "overridden": "limit: { quota: 100, per: day }, mode: strict, limit_override: global",
}
SINCE_0_4 = {
    "kept": "limit: { rate: 20/s, burst: 40 }, mode: strict, on_partition: keep",
    "kept-window": "limit: { quota: 200, per: 5s }, mode: strict, on_partition: keep",
    "slots": "limit: { quota: 60, per: 10s, algorithm: sliding_window }, mode: strict, on_partition: keep",
    "logins": "limit: { quota: 5, per: 20s, algorithm: sliding_log }, mode: approximate, max_overshoot: 20%, "
    "on_partition: local",
    "served": "limit: { quota: 900, per: day }, mode: approximate, max_overshoot: 5%, on_partition: local, "
    "on_store_failure: allow_and_count",
    "turns": "limit: { rate: 10/s, burst: 10 }, mode: strict",
}
LOWERED_SINCE_0_4 = {
    "kept": "limit: { rate: 8/s, burst: 16 }, mode: strict, on_partition: keep",
    "kept-window": "limit: { quota: 60, per: 5s }, mode: strict, on_partition: keep",
    "slots": "limit: { quota: 30, per: 10s, algorithm: sliding_window }, mode: strict, reserve: 20%",
}
SINCE_0_5 = {
    "billed": f"limit: {{ quota: 900, per: month }}, plans: {{ pro: {{ quota: 9000 }} }}, {SERVED}",
    "billed-credit": f"limit: {{ quota: 300, per: never }}, {SERVED}",
    "default-rate": "limit: { rate: 10/s, burst: 30 }, mode: approximate, on_fault: serve",
    "default-window": "limit: { quota: 50, per: 5s }, mode: approximate, on_fault: serve",
    "default-slots": "limit: { quota: 40, per: 10s, algorithm: sliding_window }, mode: approximate",
    "slow": "limit: { rate: 60/h, burst: 90 }, mode: strict",
}
LOWERED_SINCE_0_5 = {
    "billed": f"limit: {{ quota: 700, per: month }}, plans: {{ pro: {{ quota: 9000 }} }}, max_overshoot: 1%, {SERVED}",
    "default-rate": "limit: { rate: 10/s, burst: 30 }, mode: approximate, max_overshoot: 30%, on_fault: serve",
    "slow": "limit: { rate: 60/h, burst: 90 }, mode: strict, reserve: 40%",
}
SINCE_0_6 = {
    "paid": f"limit: {{ quota: 400, per: month }}, then: paid-credit, mode: strict, {SOLD}",
    "paid-credit": f"domain: paid, limit: {{ quota: 0, per: never }}, mode: strict, {SOLD}",
    "meter": "domain: paid, unlimited: true, customer_key: k, usage: { per: month, keep: 40d }",
    "served-permits": "limit: { concurrent: 6, ttl: 4s }, mode: approximate, on_fault: serve",
}
SHARED = "yield: [{ key: class, value: batch, leave: 30% }], fair_by: tenant"
IN_DOLLARS = f"mode: strict, unit: {{ symbol: $, per: 100 }}, explain: true, {SOLD}"
SINCE_0_7 = {
    "shared": f"limit: {{ rate: 20/s, burst: 60 }}, mode: strict, {SHARED}, pause_max: 5s",
    "capped": f"limit: {{ quota: 400, per: month }}, then: capped-credit, {IN_DOLLARS}",
    "capped-day": f"domain: capped, limit: {{ quota: 150, per: day }}, then: capped-credit, {IN_DOLLARS}",
    "capped-credit": f"domain: capped, limit: {{ quota: 0, per: never }}, {IN_DOLLARS}",
}
LOWERED_SINCE_0_7 = {"shared": "limit: { rate: 10/s, burst: 40 }, mode: strict, fair_by: tenant, pause_max: 2s"}

# None of these gains a whole token within an hour.
QUIET = {
    "split-rate": "limit: { rate: 2/d, burst: 40 }, mode: split",
    "split-quota": "limit: { quota: 40, per: year }, mode: split",
    "split-log": "limit: { quota: 40, per: day, algorithm: sliding_log }, mode: split",
    "split-window": "limit: { quota: 40, per: 300d, algorithm: sliding_window }, mode: split",
    "split-permits": "limit: { concurrent: 40, ttl: 600m }, mode: split",
    "rate": "limit: { rate: 2/d, burst: 40 }, mode: strict, reserve: 30%",
    "quota": "limit: { quota: 40, per: year }, mode: strict, reserve: 30%",
}
QUIET_SINCE_0_3 = {
    "plan": f"limit: {{ quota: 100, per: year }}, plans: {{ pro: {{ quota: 1000 }} }}, mode: strict, {SOLD}",
    "plan-split": f"limit: {{ quota: 200, per: year }}, plans: {{ pro: {{ quota: 1000 }} }}, mode: split, {SOLD}",
    "credit": f"limit: {{ quota: 0, per: never }}, mode: strict, {SOLD}",
}
QUIET_SINCE_0_4 = {
    "kept": "limit: { rate: 2/d, burst: 40 }, mode: strict, reserve: 30%, on_partition: keep",
    "slots-log": "limit: { quota: 40, per: day, algorithm: sliding_log }, mode: strict, reserve: 30%",
    "slots-window": "limit: { quota: 40, per: 300d, algorithm: sliding_window }, mode: strict, reserve: 30%",
}
QUIET_SINCE_0_5 = {"served": f"limit: {{ quota: 200, per: year }}, {SERVED}"}
QUIET_SINCE_0_6 = {
    "paid": f"limit: {{ quota: 40, per: year }}, then: paid-credit, mode: strict, {SOLD}",
    "paid-credit": SINCE_0_6["paid-credit"],
    "meter": SINCE_0_6["meter"],
}
QUIET_SINCE_0_7 = {
    "shared": f"limit: {{ rate: 2/d, burst: 40 }}, mode: strict, reserve: 30%, {SHARED}, pause_max: 24h",
    "capped": f"limit: {{ quota: 40, per: year }}, then: capped-credit, {IN_DOLLARS}",
    "capped-quarter": f"domain: capped, limit: {{ quota: 20, per: quarter }}, then: capped-credit, {IN_DOLLARS}",
    "capped-credit": SINCE_0_7["capped-credit"],
}


def until(what: str, condition: Callable[[], object]) -> object:
    end = time.monotonic() + DEADLINE_S
    while not (result := condition()):
        assert time.monotonic() < end, f"not within {DEADLINE_S} s: {what}"
        time.sleep(0.1)
    return result


def free_port(port: int = 0) -> int:
    with socket.create_server(("127.0.0.1", port)) as listener:
        return listener.getsockname()[1]


def call(port: int, method: str, path: str, body: object = None) -> tuple[int, bytes]:
    """Returns the status and the body; the status is 0 without an answer."""
    kind = "application/yaml" if isinstance(body, str) else "application/json"
    data = None if body is None else (body if isinstance(body, str) else json.dumps(body)).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, {"content-type": kind}, method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=5) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()
    except OSError:
        return 0, b""


def after(seconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + seconds))


def policy_file(policies: Policies) -> str:
    """A policy's domain is its name, unless its keys begin with another."""

    def line(name: str, keys: str) -> str:
        domain = "" if keys.startswith("domain:") else f"domain: {name}, "
        return f"  - {{ name: {name}, {domain}match: [{{ key: k }}], {keys} }}\n"

    return "policies:\n" + "".join(line(name, keys) for name, keys in policies.items() if keys)


def resp(*words: object) -> bytes:
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def read_resp(stream: BinaryIO) -> Any:
    line = stream.readline().rstrip()
    kind, rest = line[:1], line[1:]
    assert kind != b"-", rest
    if kind == b"*":
        return [read_resp(stream) for _ in range(int(rest))]
    return stream.read(int(rest) + 2)[:-2] if kind == b"$" and int(rest) >= 0 else rest


class Region:
    """A daemon and its Redis."""

    def __init__(self, cluster: "Cluster", name: str, peer: int, is_witness: bool) -> None:
        self.cluster, self.name, self.peer, self.is_witness = cluster, name, peer, is_witness
        self.http, self.grpc, self.admin, self.redis_port = (free_port() for _ in range(4))
        self.folder = cluster.folder / name
        self.folder.mkdir()
        self.url = f"http://127.0.0.1:{peer}"
        self.policies = str(cluster.folder / "policies.yaml")
        self.daemon = None
        # Further keys of the region file, and further variables of the environment.
        self.settings: dict[str, object] = {}
        self.environment: dict[str, str] = {}
        self.beside: dict[str, subprocess.Popen[bytes]] = {}
        self.hidden_port = 0
        self.redis_url = f"redis://127.0.0.1:{self.redis_port}"
        if not is_witness:
            self.run("redis-server", "--bind", "127.0.0.1", "--port", str(self.redis_port), "--save", "")

    def run(self, *command: str) -> subprocess.Popen[bytes]:
        with open(self.folder / "output", "ab") as output:
            environment = os.environ | self.environment
            process = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=output, stderr=output)
        self.cluster.cleanup.callback(lambda: (process.kill(), process.wait()))
        return process

    def use_sentinel(self) -> None:
        port = free_port()
        lines = f"port {port}\nbind 127.0.0.1\nsentinel monitor main 127.0.0.1 {self.redis_port} 1\n"
        (self.folder / "sentinel.conf").write_text(lines)
        self.run("redis-server", "sentinel.conf", "--sentinel")
        self.redis_url = f"redis-sentinel://127.0.0.1:{port}?sentinelServiceName=main"

    def use_wrong_clock(self) -> None:
        """Lets `set_clock` step the wall clock of the daemons that start from now on."""
        library = self.folder / "wrong_clock.so"
        subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-o", library, WRONG_CLOCK], check=True)
        (self.folder / "offset").write_bytes(bytes(8))
        self.environment = {"LD_PRELOAD": str(library), "WRONG_CLOCK_FILE": str(self.folder / "offset")}

    def set_clock(self, days_ahead: int) -> None:
        # In place: the daemon has the file mapped.
        with open(self.folder / "offset", "r+b") as offset:
            offset.write((days_ahead * 86_400_000_000).to_bytes(8, sys.byteorder))

    def start_beside(self, role: str) -> dict[str, int]:
        """Starts a replica or a standby of this member, and returns the ports of its listeners."""
        ports = {listener: free_port() for listener in ("http", "grpc", "peer", "admin")}
        config = json.loads((self.folder / "region.yaml").read_text())
        config["listen"] = {listener: f"127.0.0.1:{port}" for listener, port in ports.items()}
        config |= {"role": role, "data_dir": str(self.folder / role)}
        (self.folder / f"{role}.yaml").write_text(json.dumps(config))
        self.beside[role] = self.run(self.cluster.binary, "serve", "--config", f"{role}.yaml")
        return ports

    def start(self, binary: str) -> None:
        regions = self.cluster.regions.values()
        config = {
            "region": self.name,
            "listen": {"peer": f"127.0.0.1:{self.peer}", "admin": f"127.0.0.1:{self.admin}"},
            "data_dir": str(self.folder / "data"),
            "cluster": {
                "name": "test",
                "regions": {region.name: region.url for region in regions},
                "witnesses": [region.name for region in regions if region.is_witness],
            },
            "policies": self.policies,
        }
        if not self.is_witness:
            config["listen"] |= {"http": f"127.0.0.1:{self.http}", "grpc": f"127.0.0.1:{self.grpc}"}
            config["store"] = {"redis": {"url": self.redis_url, "timeout": "250ms"}}
        (self.folder / "region.yaml").write_text(json.dumps(config | self.settings))
        self.daemon = self.run(binary, "serve", "--config", "region.yaml")

    def await_ready(self) -> None:
        def is_ready() -> bool:
            assert self.daemon.poll() is None, (self.folder / "output").read_text()
            return call(self.admin, "GET", "/readyz")[0] == 200

        until(f"{self.name} is ready", is_ready)

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.daemon.send_signal(how)
        self.daemon.wait(DEADLINE_S)

    def post(self, path: str, policy: str, key: str, cost: int) -> tuple[int, bytes]:
        return call(self.http, "POST", path, {"domain": policy, "attributes": {"k": key}, "cost": cost})

    def spend(self, policy: str, key: str, cost: int, path: str = "/v1/check") -> None:
        path = "/v1/acquire" if "permits" in policy else path
        until(f"{self.name} charges {cost} to {policy} {key}", lambda: self.post(path, policy, key, cost)[0] == 200)

    def estimate(self, policy: str, key: str, cost: int) -> str | None:
        """Returns the receipt, if the cost is admitted."""
        body = {"domain": policy, "attributes": {"k": key}, "cost": cost, "id": str(uuid.uuid4())}
        status, answer = call(self.http, "POST", "/v1/check", body)
        return json.loads(answer).get("receipt") if status == 200 else None

    def share(self, key: str, kind: str, tenant: str, cost: int) -> bool:
        attributes = {"k": key, "class": kind, "tenant": tenant}
        body = {"domain": "shared", "attributes": attributes, "cost": cost}
        return call(self.http, "POST", "/v1/check", body)[0] == 200

    def pause(self, key: str, for_ms: int) -> bool:
        body = {"domain": "shared", "attributes": {"k": key}, "for_ms": for_ms}
        return call(self.http, "POST", "/v1/pause", body)[0] == 200

    def override(self, per_day: int) -> None:
        """A check with a limit of its own, below 128. Only gRPC has those."""

        def field(number: int, value: bytes) -> bytes:
            return bytes([number << 3 | 2, len(value)]) + value

        entry, limit = field(1, b"k") + field(2, b"hot"), bytes([1 << 3, per_day, 2 << 3, UNIT_DAY])
        message = field(1, b"overridden") + field(2, field(1, entry) + field(2, limit))
        url = f"http://127.0.0.1:{self.grpc}/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"
        curl = ["curl", "--http2-prior-knowledge", "--noproxy", "*", "-H", "content-type: application/grpc"]
        frame = len(message).to_bytes(5, "big") + message
        subprocess.run([*curl, "--data-binary", "@-", url], input=frame, capture_output=True, check=True)

    def redis(self, *words: object) -> Any:
        with socket.create_connection(("127.0.0.1", self.hidden_port or self.redis_port)) as connection:
            connection.sendall(resp(*words))
            return read_resp(connection.makefile("rb"))

    def hide_redis(self) -> None:
        """Moves Redis to a port that the daemon does not know."""
        port = free_port()
        self.redis("CONFIG", "SET", "port", port)
        self.hidden_port = port
        self.redis("CLIENT", "KILL", "TYPE", "normal")

    def show_redis(self) -> None:
        self.redis("CONFIG", "SET", "port", self.redis_port)
        self.hidden_port = 0

    def await_file(self, name: str) -> None:
        path = self.folder / "data" / name
        until(f"{self.name} has written {name}", lambda: path.exists() and path.stat().st_size)

    def redis_data(self) -> bytes:
        """The commands that write this Redis' keys again, on any version of Redis."""
        commands = []
        for key in sorted(self.redis("KEYS", "*")):
            kind, ttl = self.redis("TYPE", key), int(self.redis("PTTL", key))
            if kind == b"list":
                commands.append(resp("RPUSH", key, *self.redis("LRANGE", key, 0, -1)))
            elif kind == b"zset":
                members_and_scores = self.redis("ZRANGE", key, 0, -1, "WITHSCORES")
                commands.append(resp("ZADD", key, *reversed(members_and_scores)))
            else:
                commands.append(resp("SET", key, self.redis("GET", key)))
            if ttl > 0:
                commands.append(resp("PEXPIRE", key, ttl))
        return b"".join(commands)


class Cluster:
    """Regions of one release. What is recorded goes to the folder `out`."""

    def __init__(self, cleanup: contextlib.ExitStack, binary: str, policies: Policies) -> None:
        self.cleanup, self.binary, self.regions = cleanup, binary, {}
        # These are part of every later file.
        self.lasting: Policies = {}
        self.folder = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="quorate-record-")))
        self.out = self.folder / "out"
        (self.out / "snapshots").mkdir(parents=True)
        (self.folder / "policies.yaml").write_text(policy_file(policies))

    def add(self, name: str, is_witness: bool = False, peer: int = 0) -> Region:
        self.regions[name] = Region(self, name, free_port(peer), is_witness)
        return self.regions[name]

    def found(self) -> None:
        for region in self.regions.values():
            region.start(self.binary)
        for region in self.regions.values():
            region.await_ready()

    def command(self, words: str) -> None:
        command = [self.binary, *words.split(), "--admin", f"http://127.0.0.1:{self.regions['a'].admin}"]
        until(words, lambda: subprocess.run(command, stdin=subprocess.DEVNULL).returncode == 0)

    def apply(self, policies: Policies) -> None:
        text = policy_file(policies | self.lasting)
        until("policies apply", lambda: call(self.regions["a"].admin, "PUT", "/v1/policies", text)[0] == 200)

    def save_snapshot(self) -> None:
        status, snapshot = call(self.regions["a"].admin, "GET", "/v1/snapshot")
        if status == 200:
            folder = self.out / "snapshots"
            (folder / f"{len(list(folder.iterdir())):04}").write_bytes(snapshot)

    def save_earlier_log(self) -> float:
        """Copies the log, so that no compaction loses an entry."""
        a = self.regions["a"]
        status, snapshot = call(a.admin, "GET", "/v1/snapshot")
        applied = re.search(rb'"applied":(\d+)', snapshot) if status == 200 else None
        number = int(applied[1]) // COPIES_EVERY if applied else 0
        copy = self.out / "a" / f"earlier-log-{number}"
        if number and not copy.exists():
            shutil.copytree(a.folder / "data" / "log", copy)
        return 2

    @contextlib.contextmanager
    def repeating(self, *steps: Step) -> Iterator[None]:
        """Repeats each step on a thread of its own."""
        done = threading.Event()

        def repeat(step: Step) -> None:
            while not done.wait(step()):
                pass

        threads = [threading.Thread(target=repeat, args=[step]) for step in steps]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            for thread in threads:
                thread.join()

    def pack(self, path: pathlib.Path) -> None:
        def anonymous(info: tarfile.TarInfo) -> tarfile.TarInfo:
            info.uid, info.gid, info.uname, info.gname, info.mtime = 0, 0, "", "", 0
            return info

        path.parent.mkdir(exist_ok=True)
        with tarfile.open(path, "w:xz", preset=9) as archive:
            for entry in sorted(self.out.iterdir()):
                archive.add(entry, entry.name, filter=anonymous)


def caller(region: Region, is_first_release: Callable[[], bool]) -> Step:
    """Requests for every policy, mostly on few buckets, with refunds, reports and abandoned permits."""

    def step() -> float:
        policy = random.choice([*BUSY, "usage"])
        key = random.choice(["hot", "hot", "hot", region.name, region.name, f"rare-{random.randrange(4)}"])
        chance = random.random()
        if policy == "permits":
            status, body = region.post("/v1/acquire", policy, key, 1)
            if status == 200 and chance < 0.7:
                call(region.http, "POST", "/v1/release", {"lease": json.loads(body)["lease"]})
        elif chance < 0.06:
            region.post("/v1/check", policy, key, -random.choice([3, 30]))
        elif chance < 0.1 and not is_first_release():
            region.post("/v1/report", policy, key, random.choice([20, 150, 600]))
        else:
            region.post("/v1/check", policy, key, random.choice([1, 1, 1, 2, 5, 20]))
        return random.choice([0.01, 0.05, 0.2])

    return step


def customer(region: Region) -> Step:
    """Estimates for the policies that are sold, most of which are settled."""

    def step() -> float:
        key = random.choice(["hot", "hot", region.name, "stranger"])
        receipt = region.estimate(random.choice([*SINCE_0_3]), key, random.choice([1, 5, 40]))
        if receipt and random.random() < 0.7:
            call(region.http, "POST", "/v1/settle", {"receipt": receipt, "cost": random.choice([0, 3, 60])})
        return random.choice([0.1, 0.4])

    return step


def buyer(region: Region) -> Step:
    """Estimates that a quota and then credit pay for, and permits that are served through faults."""

    def step() -> float:
        key = random.choice(["hot", "hot", region.name])
        receipt = region.estimate("paid", key, random.choice([1, 5, 40]))
        if receipt and random.random() < 0.7:
            call(region.http, "POST", "/v1/settle", {"receipt": receipt, "cost": random.choice([0, 3, 60])})
        status, body = region.post("/v1/acquire", "served-permits", key, 1)
        if status == 200 and (lease := json.loads(body).get("lease")) and random.random() < 0.7:
            call(region.http, "POST", "/v1/release", {"lease": lease})
        return random.choice([0.3, 0.9])

    return step


def tenant(region: Region) -> Step:
    """Live and batch requests for a shared limit with a rare pause, and estimates for two quotas with one credit."""

    def step() -> float:
        key, chance = random.choice(["hot", "hot", region.name]), random.random()
        region.share(key, random.choice(["live", "batch"]), random.choice(["large", "large", region.name]), 3)
        if chance < 0.01:
            region.pause(key, random.choice([1_000, 60_000]))
        elif chance < 0.25 and (receipt := region.estimate("capped", key, random.choice([1, 5, 40]))):
            call(region.http, "POST", "/v1/settle", {"receipt": receipt, "cost": random.choice([0, 3, 30])})
        return random.choice([0.05, 0.2])

    return step


def has_customers(version: str) -> bool:
    return version not in ("0.1.0", "0.2.0")


def serves_through_faults(version: str) -> bool:
    return has_customers(version) and version != "0.3.0"


def reports_gaps(version: str) -> bool:
    return serves_through_faults(version) and version != "0.4.0"


def counts_exactly(version: str) -> bool:
    return reports_gaps(version) and version != "0.5.0"


def keeps_books(version: str) -> bool:
    return counts_exactly(version) and version != "0.6.0"


def subscriber(region: Region, policies: Policies) -> Step:
    """Requests for these policies, some of which are refunded."""

    def step() -> float:
        policy = random.choice([name for name in policies if name != "turns"])
        region.post("/v1/check", policy, random.choice(["hot", "hot", region.name]), random.choice([1, 1, 2, 9, -1]))
        return random.choice([0.05, 0.2])

    return step


def worker(region: Region) -> Step:
    """Insists on a cost that only one region at a time can hold."""

    def step() -> float:
        status, body = region.post("/v1/check", "turns", "provider", 6)
        return min(json.loads(body).get("retry_after_ms") or 100, 5_000) / 1_000 if status == 429 else 0.05

    return step


def flood(region: Region) -> Step:
    """More than the limit in one region, which takes all that the others can spare."""

    def step() -> float:
        region.post("/v1/check", "rate", "flooded", 2)
        return 0.02

    return step


def record_busy(cleanup: contextlib.ExitStack, args: argparse.Namespace) -> Cluster:
    """A few minutes of a cluster to which everything happens: one log, and the pool twice a second."""
    cluster = Cluster(cleanup, args.upgraded_from or args.binary, BUSY)
    a, b, c = (cluster.add(name) for name in "abc")
    sells = has_customers(args.version)
    if sells:
        # A member offers its data to a standby only on a Redis that can fail over.
        c.use_sentinel()
    cluster.found()

    def is_first_release() -> bool:
        return args.version == "0.1.0" or (args.version == "0.2.0" and cluster.binary != args.binary)

    callers = [caller(region, is_first_release) for region in (a, b, c)]
    callers += [customer(region) for region in (a, b, c) if sells]
    serves = serves_through_faults(args.version)
    callers += [step for region in (a, b, c) for step in (subscriber(region, SINCE_0_4), worker(region)) if serves]
    has_gaps = reports_gaps(args.version)
    callers += [subscriber(region, SINCE_0_5) for region in (a, b, c) if has_gaps]
    callers += [buyer(region) for region in (a, b, c) if counts_exactly(args.version)]
    has_books = keeps_books(args.version)
    callers += [tenant(region) for region in (a, b, c) if has_books]
    with cluster.repeating(lambda: cluster.save_snapshot() or SNAPSHOT_INTERVAL_S, cluster.save_earlier_log):
        with cluster.repeating(flood(a), *callers):
            time.sleep(12)
            if args.upgraded_from:
                for region in (c, b, a):
                    region.stop()
                    region.start(args.binary)
                    region.await_ready()
                cluster.binary = args.binary
                time.sleep(10)
            if sells:
                cluster.command("upgrade finish")
                sell(cluster)
            if has_gaps:
                cluster.lasting |= SINCE_0_5
            if has_books:
                cluster.lasting |= SINCE_0_7
            if counts_exactly(args.version):
                sell_credit(cluster)
            if has_books:
                sell_dated_credit(cluster)
            if serves:
                serve_through_faults(cluster)
            correct_buckets(cluster, is_first_release())
            if has_gaps:
                leave_a_gap(cluster, b, "billed")
                lose_unreported_usage(cluster)
            injure(cluster)
            if sells:
                cluster.command("withheld give-back --all --reason recording")
                change_customers(cluster)
                let_a_standby_take_over(cluster, c)
            if serves:
                cluster.lasting |= LOWERED_SINCE_0_4
            if has_gaps:
                cluster.lasting |= LOWERED_SINCE_0_5
            if has_books:
                cluster.lasting |= LOWERED_SINCE_0_7
            change_policies(cluster, is_first_release())
            if has_gaps:
                cluster.command("withheld give-back --all --reason recording")
            change_members(cluster, is_first_release())
        # Leases expire, and the pool drops their ledgers.
        time.sleep(75)
        if not is_first_release():
            # This change is large enough to be compressed.
            cluster.apply({f"{'long-' * 11}{n}": "unlimited: true" for n in range(600)})
            time.sleep(1.5)
    a.stop()
    shutil.copytree(a.folder / "data" / "log", cluster.out / "a" / "log")
    return cluster


def sell(cluster: Cluster) -> None:
    cluster.lasting |= SINCE_0_3
    cluster.apply(BUSY)
    for terms in ["hot --plan pro --anchor 2026-03-17", "a --limit plan=4000", "b --plan pro", "c"]:
        cluster.command(f"customers set {terms}")
    for policy, key in [("credit", "hot"), ("credit", "b"), ("plan", "a"), ("plan-split", "hot")]:
        cluster.command(f"bucket add --policy {policy} k={key} --amount 2000 --id {policy}-{key}")
    for region, per_day in zip(cluster.regions.values(), [120, 40, 90], strict=False):
        time.sleep(3)
        region.override(per_day)


def sell_credit(cluster: Cluster) -> None:
    cluster.lasting |= SINCE_0_6
    cluster.apply(BUSY)
    for key in ("hot", "a"):
        cluster.command(f"bucket add --policy paid-credit k={key} --amount 2000 --id paid-{key}")


def sell_dated_credit(cluster: Cluster) -> None:
    """Of these top-ups, one is partly taken back, and all but the last expire during the recording."""
    soon, later, never = after(15), after(50), after(86_400)
    top_ups = [("hot", 900, soon), ("a", 2000, soon), ("hot", 3000, later), ("hot", -400, later), ("b", 500, never)]
    add = "bucket add --policy capped-credit"
    cluster.command(f"{add} k=hot --amount 1500 --id bought")
    for number, (key, amount, expires) in enumerate(top_ups):
        cluster.command(f"{add} k={key} --amount={amount} --id dated-{number} --expires {expires}")


def serve_through_faults(cluster: Cluster) -> None:
    cluster.lasting |= SINCE_0_4
    cluster.apply(BUSY)
    time.sleep(20)
    cluster.command("fail-open --for 40s --policy rate --reason recording")
    cluster.command("bucket add --policy credit k=b --amount=-500 --id chargeback")
    cluster.command("customers restart a --id subscription")


def change_customers(cluster: Cluster) -> None:
    changes = ["set hot --limit plan-rate=8/s", "set a --suspend", "set c --plan pro --anchor 2026-01-31"]
    for change in [*changes, "set hot --limit plan=3000", "remove b", "set a --resume"]:
        cluster.command(f"customers {change}")
        time.sleep(1)


def let_a_standby_take_over(cluster: Cluster, region: Region) -> None:
    replica, standby = region.start_beside("replica"), region.start_beside("standby")
    cluster.command(f"region add {region.name}-standby --standby --url http://127.0.0.1:{standby['peer']}")
    until("the replica is ready", lambda: call(replica["admin"], "GET", "/readyz")[0] == 200)
    time.sleep(4)
    region.stop(signal.SIGKILL)
    until("the standby takes over", lambda: b"this standby leases" in call(standby["admin"], "GET", "/readyz")[1])
    body = {"domain": "rate", "attributes": {"k": "taken-over"}, "cost": 30}
    until("the standby leases", lambda: call(replica["http"], "POST", "/v1/check", body)[0] == 200)
    region.start(cluster.binary)
    region.await_ready()


def correct_buckets(cluster: Cluster, is_first_release: bool) -> None:
    changes = ["reset --policy rate", "reset --policy small"]
    if not is_first_release:
        changes += ["reset --policy day", "reset --policy split", "reset --policy permits"]
        changes += ["set --left 700 --policy year", "set --left 9 --policy rate", "set --left 90 --policy split"]
    for change in changes:
        cluster.command(f"bucket {change} --reason recording k=hot")
        time.sleep(0.7)


def leave_a_gap(cluster: Cluster, region: Region, policy: str) -> None:
    """Kills a daemon that has admitted a cost of 4 without its Redis."""
    region.hide_redis()
    time.sleep(1)
    region.spend(policy, "gap", 4)
    region.await_file("backlog")
    region.stop(signal.SIGKILL)
    region.show_redis()
    region.start(cluster.binary)
    region.await_ready()
    until("a gap", lambda: b'"gaps":[{' in call(region.admin, "GET", f"/v1/usage?policy={policy}")[1])


def lose_unreported_usage(cluster: Cluster) -> None:
    """A region without a quorum loses its data, and later reports from its copy."""
    a, b, c = (cluster.regions[name] for name in "abc")
    for region in (a, c):
        region.daemon.send_signal(signal.SIGSTOP)
    time.sleep(5)
    b.await_file("unreported")
    b.redis("FLUSHALL")
    time.sleep(2)
    for region in (a, c):
        region.daemon.send_signal(signal.SIGCONT)
    until("the copy is reported", lambda: not (b.folder / "data" / "unreported").exists())
    time.sleep(5)


def injure(cluster: Cluster) -> None:
    b, c = cluster.regions["b"], cluster.regions["c"]
    b.redis("FLUSHALL")
    time.sleep(5)
    c.stop(signal.SIGKILL)
    c.start(cluster.binary)
    c.await_ready()
    cluster.command("region transfer-leader c")
    time.sleep(2)
    # The leader stands still for longer than a lease.
    c.daemon.send_signal(signal.SIGSTOP)
    time.sleep(14)
    c.daemon.send_signal(signal.SIGCONT)
    time.sleep(3)


def change_policies(cluster: Cluster, is_first_release: bool) -> None:
    newer = {} if is_first_release else SINCE_0_2
    for change, seconds in [(LOWERED, 12), (newer, 5), (newer | RAISED, 14)]:
        cluster.apply(BUSY | change)
        time.sleep(seconds)
    if not is_first_release:
        cluster.command("policies rollback 3 --yes")
        time.sleep(5)


def change_members(cluster: Cluster, is_first_release: bool) -> None:
    d = cluster.add("d")
    if not is_first_release:
        (d.folder / "gateway").mkdir()
        limits = "domain: edge\ndescriptors: [{ key: k, rate_limit: { unit: minute, requests_per_unit: 60 } }]\n"
        (d.folder / "gateway" / "edge.yaml").write_text(limits)
        d.policies = {"envoy_ratelimit": str(d.folder / "gateway")}
    d.start(cluster.binary)
    cluster.command(f"region add d --url {d.url}")
    d.await_ready()
    with cluster.repeating(caller(d, lambda: is_first_release)):
        witness = cluster.add("w", is_witness=True)
        witness.start(cluster.binary)
        cluster.command(f"region add w --witness --url {witness.url}")
        time.sleep(6)
        cluster.command("region remove b")
    d.stop(signal.SIGKILL)
    cluster.command("region remove d --presume-dead")
    time.sleep(5)


def record_sole(cleanup: contextlib.ExitStack, args: argparse.Namespace) -> Cluster:
    """Two minutes of a single region, which at last gets a second one: its log, and the pool twice a second."""
    # The weights would name other regions.
    unweighted = {"small": "limit: { rate: 20/m, burst: 5 }, mode: strict"}
    cluster = Cluster(cleanup, args.binary, BUSY | unweighted)
    a = cluster.add("a")
    a.settings = {"clock_hold": "2s", "caller_limits": {"usage_rows": 1000}}
    a.use_wrong_clock()
    cluster.found()
    cluster.lasting |= unweighted | SINCE_0_4 | SINCE_0_5
    callers = [caller(a, lambda: False), customer(a), buyer(a), subscriber(a, SINCE_0_4 | SINCE_0_5)]
    has_books = keeps_books(args.version)
    if has_books:
        cluster.lasting |= SINCE_0_7
        callers.append(tenant(a))
    with cluster.repeating(lambda: cluster.save_snapshot() or SNAPSHOT_INTERVAL_S, cluster.save_earlier_log):
        with cluster.repeating(*callers):
            sell(cluster)
            sell_credit(cluster)
            if has_books:
                sell_dated_credit(cluster)
            correct_buckets(cluster, is_first_release=False)
        # Data that is lost after an orderly stop leaves no gap.
        a.stop()
        a.redis("FLUSHALL")
        a.start(args.binary)
        a.await_ready()
        with cluster.repeating(*callers):
            # What the usage proves to be unspent goes back by itself.
            time.sleep(15 if has_books else 3)
            cluster.command("withheld give-back --all --reason recording")
            end_an_open_gap(cluster, a)
            change_customers(cluster)
            # The quick policy `plan-rate` gets its pool back.
            cluster.command("customers set c --limit plan-rate=20/h")
            change_policies(cluster, is_first_release=False)
            set_time_back(cluster, a)
            b = cluster.add("b")
            b.start(args.binary)
            cluster.command(f"region add b --url {b.url}")
            b.await_ready()
            with cluster.repeating(caller(b, lambda: False)):
                time.sleep(8)
    a.stop()
    shutil.copytree(a.folder / "data" / "log", cluster.out / "a" / "log")
    return cluster


def end_an_open_gap(cluster: Cluster, region: Region) -> None:
    """A replica falls silent, and an operator says that it is gone."""
    replica = region.start_beside("replica")
    until("the replica is ready", lambda: call(replica["admin"], "GET", "/readyz")[0] == 200)
    time.sleep(4)
    region.beside["replica"].send_signal(signal.SIGSTOP)
    until("an open gap", lambda: b'"open":true' in call(region.admin, "GET", "/v1/usage")[1])
    cluster.command(f"gaps end {region.name} --reason recording")
    region.beside["replica"].kill()


def set_time_back(cluster: Cluster, region: Region) -> None:
    """The wall clock is ahead for longer than `clock_hold`."""
    for days_ahead in (45, 0):
        region.set_clock(days_ahead)
        time.sleep(12)
    cluster.command("clock set-back --reason recording")
    until("marked rows", lambda: b'"wrong_clock":true' in call(region.admin, "GET", "/v1/usage")[1])
    time.sleep(3)


def record_restored(cleanup: contextlib.ExitStack, args: argparse.Namespace) -> Cluster:
    """A region that is restored from a backup which lacks usage: its first pool, its log, and later pools."""
    cluster = Cluster(cleanup, args.binary, QUIET_SINCE_0_3)
    a, backup = cluster.add("a"), cluster.folder / "backup"
    cluster.found()
    a.spend("plan", "early", 20)
    cluster.command(f"snapshot save {backup}")
    for key in ("early", "late"):
        a.spend("plan", key, 30)
    a.stop()
    shutil.rmtree(a.folder / "data")
    restore = ["snapshot", "restore", backup, "--config", a.folder / "region.yaml", "--presume-stopped"]
    subprocess.run([args.binary, *restore], check=True)
    (first_pool,) = (a.folder / "data" / "snapshots").iterdir()
    shutil.copy(first_pool, cluster.out / "first-pool")
    a.start(args.binary)
    a.await_ready()
    with cluster.repeating(lambda: cluster.save_snapshot() or SNAPSHOT_INTERVAL_S):
        time.sleep(5)
        cluster.command("withheld give-back --all --reason recording")
        a.spend("plan", "late", 10)
        time.sleep(3)
    a.stop()
    shutil.copytree(a.folder / "data" / "log", cluster.out / "a" / "log")
    return cluster


def record_stopped(cleanup: contextlib.ExitStack, args: argparse.Namespace) -> Cluster:
    """Two regions and a witness that have spent slow limits and stopped: their folders and Redis data."""
    sells = has_customers(args.version)
    serves = serves_through_faults(args.version)
    quiet = QUIET | (QUIET_SINCE_0_4 if serves else {})
    has_gaps = reports_gaps(args.version)
    sold = (QUIET_SINCE_0_3 if sells else {}) | (QUIET_SINCE_0_5 if has_gaps else {})
    has_credit = counts_exactly(args.version)
    sold |= QUIET_SINCE_0_6 if has_credit else {}
    has_books = keeps_books(args.version)
    sold |= QUIET_SINCE_0_7 if has_books else {}
    cluster = Cluster(cleanup, args.binary, quiet | sold)
    # The log names these ports, so the test listens on the same. Each release has its own.
    port = 14_000 + 10 * int(args.version.split(".")[1])
    a, b, witness = (cluster.add(name, name == "w", port + i) for i, name in enumerate("abw"))
    cluster.found()
    if has_gaps:
        b.spend("served", "gap", 2)
        leave_a_gap(cluster, b, "served")
        a.spend("served", "deferred", 30)
    estimates = sell_quiet_limits(cluster) if sells else []
    estimates += [spend_quota_and_credit(cluster, a)] if has_credit else []
    estimates += [spend_dated_credit(cluster, b)] if has_books else []
    shared = share_and_pause(a, b) if has_books else []
    keys = spend_quiet_limits(a, b, quiet, args.version)
    if serves:
        cluster.command("fail-open --for 24h --policy credit --reason recording")
    cluster.save_snapshot()
    # The last one has no quorum, so what it holds and counts stays in its Redis.
    for region in (witness, a, b):
        if sells and region is b:
            b.spend("plan-split", "pro", 7)
        if has_books and region is b:
            leave_a_large_copy(b)
        if has_gaps and region is b:
            leave_files(b)
        region.stop()
        shutil.copytree(region.folder / "data", cluster.out / region.name)
    for region in (a, b):
        (cluster.out / f"{region.name}.redis").write_bytes(region.redis_data())
    about = {
        "stopped_at": int(time.time()),
        "peers": {region.name: f"127.0.0.1:{region.peer}" for region in (a, b, witness)},
        "buckets": [[policy, key] for policy in quiet for key in keys] + [["shared", key] for key in shared],
        "estimates": estimates,
        "served": ["gap", "deferred"] if has_gaps else [],
        "credited": ["pro"] if has_credit else [],
        "capped": ["pro"] if has_books else [],
    }
    (cluster.out / "about.json").write_text(json.dumps(about))
    return cluster


def leave_a_large_copy(region: Region) -> None:
    """A region without a quorum counts so much that a last cost of 5 is only in the file of changes."""
    for number in range(LARGE_COPY_BYTES // 240):
        region.spend("plan-split", f"{number:x>240}", 1)
    region.await_file("unreported.changes")
    time.sleep(3)
    region.spend("plan-split", "last", 5)
    changes = region.folder / "data" / "unreported.changes"
    until("the change is on disk", lambda: changes.exists() and b"last" in changes.read_bytes())


def leave_files(region: Region) -> None:
    """A region without a quorum copies its usage to disk. Then its Redis goes too, so it defers a cost of 9."""
    region.await_file("unreported")
    region.hide_redis()
    time.sleep(1)
    region.spend("served", "deferred", 9)
    region.await_file("backlog")


def sell_quiet_limits(cluster: Cluster) -> list[dict[str, object]]:
    """Returns the estimates that are still to be settled."""
    customers = {"pro": "--plan pro --anchor 2026-03-17", "own": "--limit plan=500", "unpaid": "--plan pro"}
    for name, terms in customers.items():
        cluster.command(f"customers set {name} {terms}")
        cluster.command(f"bucket add --policy credit k={name} --amount 300 --id first-{name}")
    cluster.command("bucket add --policy plan k=own --amount 50 --id more")
    estimates: list[dict[str, object]] = []
    for policy, name, region in itertools.product(QUIET_SINCE_0_3, customers, "ab"):
        receipt = until("a receipt", functools.partial(cluster.regions[region].estimate, policy, name, 30))
        estimates.append({"region": region, "policy": policy, "customer": name, "receipt": receipt})
    cluster.command("customers set unpaid --suspend")
    return estimates


def spend_quota_and_credit(cluster: Cluster, region: Region) -> dict[str, object]:
    """Leaves one denial, and returns an estimate of which quota and credit have paid 15 each."""
    cluster.command("bucket add --policy paid-credit k=pro --amount 300 --id paid-pro")
    region.spend("paid", "pro", 25)
    receipt = until("a receipt", lambda: region.estimate("paid", "pro", 30))
    assert region.post("/v1/check", "paid", "pro", 290)[0] == 429
    return {"region": region.name, "policy": "paid", "customer": "pro", "receipt": receipt}


def spend_dated_credit(cluster: Cluster, region: Region) -> dict[str, object]:
    """Leaves an expiry and a denial, and returns an estimate of which two quotas have paid 5 and credit 25."""
    add = "bucket add --policy capped-credit k=pro"
    cluster.command(f"{add} --amount 70 --id expired --expires {after(5)}")
    until("the expiry", lambda: b'"expired":70' in call(region.admin, "GET", "/v1/customers/pro/activity")[1])
    cluster.command(f"{add} --amount 200 --id bought")
    cluster.command(f"{add} --amount 100 --id expiring --expires {after(30 * 86_400)}")
    region.spend("capped", "pro", 15)
    receipt = until("a receipt", lambda: region.estimate("capped", "pro", 30))
    assert region.post("/v1/check", "capped", "pro", 290)[0] == 429
    return {"region": region.name, "policy": "capped", "customer": "pro", "receipt": receipt}


def share_and_pause(a: Region, b: Region) -> list[str]:
    """Tenants spend a shared limit, also through a replica that then stops. Returns the keys of the buckets."""
    replica = a.start_beside("replica")
    body = {"domain": "shared", "attributes": {"k": "paused", "class": "live", "tenant": "one"}, "cost": 3}
    until("the replica admits", lambda: call(replica["http"], "POST", "/v1/check", body)[0] == 200)
    a.beside["replica"].terminate()
    a.beside["replica"].wait(DEADLINE_S)
    for region, kind, name in [(a, "live", "one"), (b, "batch", "two"), (b, "live", "three")]:
        until("a share", functools.partial(region.share, "tenants", kind, name, 5))
    until("a pause", lambda: b.pause("paused", 86_400_000))
    return ["tenants", "paused"]


def spend_quiet_limits(a: Region, b: Region, policies: Policies, version: str) -> list[str]:
    """Returns the keys of the buckets."""
    for policy in policies:
        a.spend(policy, "little", 2)
        b.spend(policy, "little", 3)
        a.spend(policy, "much", 17)
        b.spend(policy, "much", 11)
        b.spend(policy, "all", 20)
        a.spend(policy, "all", 20 if policy.startswith("split") else 12)
        if "permits" in policy:
            continue
        b.spend(policy, "refunded", 5)
        b.spend(policy, "refunded", -4)
        if version != "0.1.0":
            b.spend(policy, "owing", 47, "/v1/report")
    time.sleep(8)
    for policy in policies:
        if not policy.startswith("split"):
            b.spend(policy, "leased", 15)
    return ["unused", "little", "much", "all", "refunded", "leased"] + ([] if version == "0.1.0" else ["owing"])


def main() -> None:
    recordings = {"busy": record_busy, "sole": record_sole, "restored": record_restored, "stopped": record_stopped}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("recording", choices=recordings)
    parser.add_argument("version", help="the release's number, such as 0.2.0")
    parser.add_argument("binary", type=lambda path: pathlib.Path(path).resolve(), help="the release's binary")
    parser.add_argument("--upgraded-from", type=lambda path: pathlib.Path(path).resolve(), metavar="BINARY",
                        help="the release before it, on which `busy` begins")
    args = parser.parse_args()
    with contextlib.ExitStack() as cleanup:
        cluster = recordings[args.recording](cleanup, args)
        cluster.pack(pathlib.Path(__file__).parent / args.version / f"{args.recording}.tar.xz")


if __name__ == "__main__":
    main()
