"""A region without memory for ids counts every attempt, so the clients send a settlement or refund once."""

import asyncio
import json
import os
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from processes import HTTP, eventually, free_ports, running
from quorate import AsyncClient, Client
from support import HERE, Link


@pytest.fixture(scope="module")
def full(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Link]:
    port, folder = free_ports(5), tmp_path_factory.mktemp("full")
    listen = {name: f"127.0.0.1:{port + offset}" for offset, name in enumerate(["http", "grpc", "peer", "admin"])}
    region = {
        "region": "full",
        "cluster": {"name": "full", "regions": {"full": f"http://{listen['peer']}"}},
        "listen": listen,
        "store": {"redis": {"url": f"redis://127.0.0.1:{port + 4}"}},
        "data_dir": str(folder / "data"),
        "policies": str(HERE / "policies.yaml"),
        "receipts": {"memory_mib": 0},
    }
    (folder / "region.yaml").write_text(json.dumps(region))
    with (
        running(["redis-server", "--bind", "127.0.0.1", "--port", port + 4, "--save", ""]),
        running([os.environ["DAEMON_BINARY"], "serve", "--config", folder / "region.yaml"]),
    ):
        link = Link(f"http://{listen['http']}")
        eventually(lambda: HTTP.post(f"{link.url}/v1/check", json=check_of("nobody", 0)).is_success, 60)
        yield link


def check_of(customer: str, cost: int) -> dict[str, Any]:
    return {"domain": "sold", "attributes": {"customer": customer}, "cost": cost}


def used(link: Link, customer: str, cost: int = 0) -> int:
    return HTTP.post(f"{link.url}/v1/check", json=check_of(customer, cost)).json()["limits"][0]["used"]


@pytest.mark.parametrize("losses", [0, 1])
def test_the_blocking_client_refunds_once(full: Link, customer: str, losses: int) -> None:
    used(full, customer, 20)
    with Client(full.url, on_failure="closed") as client:
        decision = client.check("sold", {"customer": customer}, cost=3)
        full.losses = losses
        assert [client.refund(decision), client.refund(decision)] == [losses == 0] * 2
    assert used(full, customer) == 20


def test_of_calls_at_once_only_the_first_counts(full: Link, customer: str) -> None:
    async def settle_and_refund() -> list[bool]:
        async with AsyncClient(full.url, on_failure="closed") as client:
            decision = await client.check("sold", {"customer": customer}, cost=3, costs={"words": 7})
            return list(await asyncio.gather(client.settle(decision, {"words": 2}), client.refund(decision)))

    assert asyncio.run(settle_and_refund()) == [True, False]
    assert used(full, customer) == 3


def test_the_typescript_client_refunds_once(full: Link) -> None:
    program = os.path.join(os.environ["NODE_APPS"], "unremembered.js")
    subprocess.run(["node", program], env=os.environ | {"QUORATE_URL": full.url}, check=True, timeout=60)
