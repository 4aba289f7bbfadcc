"""One cluster for all tests. Each test has a customer of its own."""

import asyncio
import os
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from processes import HTTP, eventually, free_ports, running
from quorate import AsyncClient, Client, Decision
from support import HERE, Connect, Regions


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Regions]:
    base, folder = free_ports(30), tmp_path_factory.mktemp("regions")
    dev = [os.environ["DAEMON_BINARY"], "dev", "--base-port", base, "--data-dir", folder]
    with running([*dev, "--policies", HERE / "policies.yaml"]):
        regions = Regions(base)
        eventually(lambda: all(HTTP.get(f"{admin}/readyz").is_success for admin in regions.admins), 60)
        yield regions


@pytest.fixture
def regions(cluster: Regions) -> Regions:
    # An application releases after it has answered, so the last test may still have a call to make.
    eventually(lambda: all(time.monotonic() > link.answered_at + 0.2 for link in cluster.links))
    for link in cluster.links:
        link.calls, link.batches, link.losses, link.delay, link.is_down, link.hides = 0, 0, 0, 0, False, b""
    return cluster


@pytest.fixture
def customer() -> str:
    return str(uuid.uuid4())


@pytest.fixture(params=["blocking", "async"])
def connect(request: pytest.FixtureRequest, customer: str) -> Iterator[Connect]:
    def to(url: str | list[str], **options: Any) -> Callable[[], Decision]:
        if request.param == "blocking":
            client = Client(url, on_failure="closed", **options)
            return lambda: client.check("crowd", {"customer": customer})
        other = AsyncClient(url, on_failure="closed", **options)
        return lambda: loop.run(other.check("crowd", {"customer": customer}))

    with asyncio.Runner() as loop:
        yield to
