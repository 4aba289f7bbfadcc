"""Clients with `open` in a process that may have few descriptors."""

import asyncio
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from processes import eventually
from quorate import AsyncClient, Decision
from support import DEAD_URL, HERE, Regions

KINDS = ["blocking", "async", "typescript"]


def call(
    url: str,
    kind: str,
    customer: str,
    *,
    calls: int,
    timeout: float,
    limit: int = 1024,
    spare: int = 1024,
    gap: float = 0,
) -> tuple[dict[str, int], int]:
    """The number of calls with each outcome, and of the descriptors that the client has kept."""
    program = [sys.executable, HERE / "apps/few_descriptors.py"]
    if kind == "typescript":
        program = ["node", Path(os.environ["NODE_APPS"], "few_descriptors.js")]
    task = {"url": url, "kind": kind, "customer": customer, "calls": calls, "spare": spare, "timeout": timeout}
    command = ["sh", "-c", f'ulimit -n {limit} && exec "$@"', "sh", *program, json.dumps(task | {"gap": gap})]
    return json.loads(subprocess.check_output(command, timeout=180))


def test_a_flood_is_decided_and_leaves_few_connections(regions: Regions, customer: str) -> None:
    outcomes, kept = call(regions.urls[0], "async", customer, calls=2000, timeout=60)
    assert outcomes == {"decided": 2000} and kept <= 100
    eventually(lambda: regions.used("crowd", customer) == 2000)


def test_many_threads_leave_few_connections(regions: Regions, customer: str) -> None:
    regions.links[0].delay = 2
    outcomes, kept = call(regions.links[0].url, "blocking", customer, calls=200, timeout=60)
    assert outcomes == {"decided": 200} and kept <= 100


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_without_descriptors_nobody_is_admitted(regions: Regions, customer: str, kind: str, host: str) -> None:
    url = regions.urls[0].replace("127.0.0.1", host)
    assert call(url, kind, customer, calls=5, spare=0, timeout=1)[0] == {"denied": 5}


@pytest.mark.parametrize("kind", KINDS)
def test_calls_share_the_last_descriptors(regions: Regions, customer: str, kind: str) -> None:
    regions.links[0].delay = 0.3
    assert call(regions.links[0].url, kind, customer, calls=30, spare=10, timeout=60)[0] == {"decided": 30}


def test_a_call_that_spends_its_time_in_the_queue_is_denied(regions: Regions, customer: str) -> None:
    regions.links[0].delay = 1
    # Calls that are made together would share a connection.
    outcomes, _ = call(regions.links[0].url, "async", customer, calls=300, limit=64, timeout=6, gap=0.01)
    assert outcomes.keys() == {"decided", "denied"}


@pytest.mark.parametrize("kind", KINDS)
def test_an_absent_region_still_fails_open(customer: str, kind: str) -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=64) as frozen:
        for url in DEAD_URL, f"http://127.0.0.1:{frozen.getsockname()[1]}":
            assert call(url, kind, customer, calls=30, spare=10, timeout=3)[0] == {"admitted": 30}


@pytest.mark.parametrize("gap", [0, 0.025])
def test_an_absent_region_fails_open_for_the_queue_too(customer: str, gap: float) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        url = f"http://127.0.0.1:{frozen.getsockname()[1]}"
        assert call(url, "async", customer, calls=300, limit=64, timeout=3, gap=gap)[0] == {"admitted": 300}


def test_a_crowd_that_stalls_its_loop_admits_nobody_undecided(regions: Regions, customer: str) -> None:
    async def stall() -> None:
        time.sleep(2.5)

    async def crowd() -> list[Decision]:
        async with AsyncClient(regions.urls[0], on_failure="open", timeout=2) as client:
            checks = [client.check("crowd", {"customer": customer}) for _ in range(300)]
            return (await asyncio.gather(*checks, stall()))[:-1]

    assert not any(decision.allowed and not decision.decided for decision in asyncio.run(crowd()))
