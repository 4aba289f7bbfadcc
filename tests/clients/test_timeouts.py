"""A timeout around the middleware answers 504. With `refund_failures`, only a caller that has left is billed."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from processes import HTTP, eventually
from servers import calling, serving
from support import Regions

TIMEOUTS = {"uvicorn": ["asyncio", "anyio", "http"], "node": ["hono"]}


@pytest.fixture(scope="module", params=TIMEOUTS)
def urls(request: pytest.FixtureRequest, cluster: Regions) -> Iterator[list[str]]:
    with serving(request.param, "timeouts", QUORATE_URL=cluster.links[0].url) as app:
        parts = [f"{app}/{timeout}/{kind}" for timeout in TIMEOUTS[request.param] for kind in ("limit", "metered")]
        # A mounted application gets no event at startup, so the middleware first sees it at a request.
        for part in parts:
            HTTP.get(f"{part}/ready")
        yield [f"{part}/chat" for part in parts]


def requests_become(regions: Regions, customers: list[str], count: int) -> None:
    """And no permit is left."""

    def books() -> list[tuple[int, int]]:
        return [regions.chats(customer)[::2] for customer in customers]

    with suppress(AssertionError):
        eventually(lambda: books() == [(count, 0)] * len(customers))
    assert books() == [(count, 0)] * len(customers)


@pytest.mark.parametrize("delay", [0, 1.5], ids=["in the handler", "before the decision"])
def test_a_caller_that_gets_504_is_refunded(urls: list[str], regions: Regions, customer: str, delay: float) -> None:
    regions.links[0].delay, customers = delay, [f"{customer}-{number}" for number in range(len(urls))]
    with ThreadPoolExecutor(len(urls)) as threads:
        answers = threads.map(lambda url, name: HTTP.get(url, params={"customer": name}), urls, customers)
        assert {answer.status_code for answer in answers} == {504}
    # Each has been charged, and has sent its refund and its release.
    eventually(lambda: regions.links[0].calls >= 3 * len(urls))
    requests_become(regions, customers, 0)


def test_a_caller_that_has_left_before_is_billed(urls: list[str], regions: Regions, customer: str) -> None:
    customers = [f"{customer}-{number}" for number in range(len(urls))]
    for url, name in zip(urls, customers, strict=True):
        with calling(f"{url}?customer={name}"):
            pass
    time.sleep(2.5)
    requests_become(regions, customers, 1)
