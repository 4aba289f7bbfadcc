"""A region without memory for ids counts every attempt, so the clients send a settlement or refund once."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from processes import HTTP, eventually
from quorate import AsyncClient, Client
from servers import one_region
from support import Link


@pytest.fixture(scope="module")
def full(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Link]:
    with one_region(tmp_path_factory.mktemp("full"), receipts={"memory_mib": 0}) as (url, _):
        yield Link(url)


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


@pytest.mark.parametrize("losses", [0, 2])
def test_a_metered_call_is_settled_once(full: Link, customer: str, losses: int) -> None:
    used(full, customer, 20)
    with Client(full.url, on_failure="closed") as client:
        call = client.begin("sold", {"customer": customer}, costs={"words": 7})
        call.add({"words": 2})
        full.losses = losses
        assert call.end(), "an open estimate has a record of its own"
    eventually(lambda: HTTP.post(f"{full.url}/v1/check", json=check_of(customer, 0)).json()["limits"][1]["used"] == 22)


def test_the_typescript_client_refunds_once(full: Link) -> None:
    program = os.path.join(os.environ["NODE_APPS"], "unremembered.js")
    subprocess.run(["node", program], env=os.environ | {"QUORATE_URL": full.url}, check=True, timeout=60)
