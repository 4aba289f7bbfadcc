"""A program for the client of 0.3.0. It uses 300 of acme's 1,000 tokens. Add to it, and change nothing."""

import asyncio
import sys

from quorate import AsyncClient, Client, QuorateError

ACME = {"customer": "acme"}


def charge(client: Client) -> None:
    estimate = client.check("llm", ACME, costs={"tokens": 600})
    assert estimate.allowed and estimate.decided and estimate.limits[0]["remaining"] == 400, estimate
    denial = client.check("llm", ACME, costs={"tokens": 600})
    assert not denial.allowed and denial.status == 429 and "retry-after" in denial.headers, denial
    for _ in range(2):
        assert client.settle(estimate, {"tokens": 250})


def hold(client: Client) -> None:
    for _ in range(2):
        with client.hold("streams", ACME) as first, client.hold("streams", ACME) as second:
            assert first.held and not second.held, (first.decision, second.decision)


def make_a_mistake(client: Client) -> None:
    try:
        client.check("", ACME)
    except QuorateError as error:
        assert error.status == 400, error
    else:
        raise AssertionError("an empty domain is not refused")


async def charge_more(url: str) -> None:
    async with AsyncClient(url, on_failure="closed", timeout=20) as client:
        estimate = await client.check("llm", ACME, costs={"tokens": 10})
        assert await client.settle(estimate, {"tokens": 50})


with Client(url=sys.argv[1], on_failure="closed", timeout=20) as blocking:
    charge(blocking)
    hold(blocking)
    make_a_mistake(blocking)
asyncio.run(charge_more(sys.argv[1]))
