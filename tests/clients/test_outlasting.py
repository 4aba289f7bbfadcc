"""Metered calls that outlast a frozen Redis, and their receipts."""

import asyncio
import subprocess
import time
from collections.abc import Iterator

import pytest
from processes import HTTP, eventually
from quorate import AsyncClient, BackOffice, Client, metering
from servers import NODE_APPS, admin_of, one_region


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, int]]:
    with one_region(tmp_path_factory.mktemp("region"), receipts={"ttl": "1m"}) as url_and_redis:
        yield url_and_redis


def tokens_used(client: Client, customer: str) -> int | None:
    limits = client.check("chat", {"customer": customer}, cost=0).limits
    return limits[1].get("used") if limits else None


def test_a_call_ends_while_redis_is_frozen(region: tuple[str, int], customer: str) -> None:
    with Client(region[0], on_failure="closed") as client:
        call = client.begin("chat", {"customer": customer}, costs={"tokens": 4000})
        call.add({"tokens": 8})
        subprocess.run(["redis-cli", "-p", str(region[1]), "client", "pause", "8000"], check=True)
        assert not call.end()
        eventually(lambda: tokens_used(client, customer) == 8, 40)


def test_a_call_that_outlasts_its_receipt_is_billed_its_cost(region: tuple[str, int], customer: str) -> None:
    url, other = region[0], f"{customer}-2"
    program = ["node", NODE_APPS / "outlasting.js", url, other]
    with (
        Client(url, on_failure="closed") as client,
        subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node,
    ):
        assert node.stdout.readline() == "200\n"
        call = client.begin("chat", {"customer": customer}, costs={"tokens": 4000})
        call.add({"tokens": 8})
        later = [client.check("chat", {"customer": "later"}).answer["receipt"] for _ in range(60)]
        while HTTP.post(f"{url}/v1/settle", json={"receipt": later.pop(), "cost": 1}).json()["settled"]:
            time.sleep(3)
        assert call.end() and node.communicate(timeout=60)[0] == "true\n"
        # A late settlement goes through the Raft log, and reaches Redis from there.
        eventually(lambda: [tokens_used(client, name) for name in (customer, other)] == [8, 8], 40)


def test_a_call_that_is_left_to_lapse_is_billed_what_is_known(region: tuple[str, int], customer: str) -> None:
    async def lapse() -> None:
        async with AsyncClient(region[0], on_failure="closed", timeout=30) as client:
            call = await client.begin("chat", {"customer": customer}, costs={"tokens": 4000})
            call.add({"tokens": 8})
            assert await metering.let_lapse(call)

    def bill() -> dict[str, tuple[int, int, int]]:
        return {row.policy: (row.used, row.held, row.abandoned) for row in office.usage(customer=customer)}

    asyncio.run(lapse())
    with BackOffice(admin_of(region[0])) as office:
        eventually(lambda: bill() == {"chats": (1, 0, 0), "sent": (8, 0, 3992)}, 180)
