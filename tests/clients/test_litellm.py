"""A real LiteLLM proxy in front of each region. Its models' answers are mocked."""

import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import httpx
import pytest
from processes import HTTP, eventually, free_ports, running
from support import HERE, Regions

#: What LiteLLM counts for a mocked answer.
MOCK_TOKENS = 30


@pytest.fixture(scope="module")
def proxies(cluster: Regions) -> Iterator[list[str]]:
    with ExitStack() as stack:
        urls = []
        for link in cluster.links:
            port, serve = free_ports(), "import litellm; litellm.run_server()"
            command = [sys.executable, "-c", serve, "--config", "litellm.yaml", "--host", "127.0.0.1", "--port", port]
            environment = os.environ | {"QUORATE_URL": link.url, "LITELLM_LOCAL_MODEL_COST_MAP": "True"}
            stack.enter_context(running(command, environment, HERE / "apps"))
            urls.append(f"http://127.0.0.1:{port}")
            eventually(lambda: HTTP.get(f"{urls[-1]}/health/liveliness").is_success, 240)
        yield urls


def chat(proxy: str, customer: str, timeout: float = 30, **more: object) -> httpx.Response:
    body = {"model": "mock", "user": customer, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 400}
    key = {"authorization": "Bearer sk-only-for-this-test-0123456789"}
    return HTTP.post(f"{proxy}/v1/chat/completions", json=body | more, headers=key, timeout=timeout)


def test_a_budget_holds_across_regions(proxies: list[str], regions: Regions, customer: str) -> None:
    for count, proxy in enumerate(proxies, 1):
        answer = chat(proxy, customer)
        assert answer.json()["usage"]["total_tokens"] == MOCK_TOKENS and "ratelimit" in answer.headers
        eventually(lambda count=count: regions.used("tokens", customer) == count * MOCK_TOKENS)
    cost = round(float(answer.headers["x-litellm-response-cost"]) * 1e6)
    assert cost > 0 and regions.used("budget", customer) == 3 * cost
    for proxy in proxies:
        denied = chat(proxy, customer, max_tokens=910)
        assert denied.status_code == 429 and "retry-after" in denied.headers


def test_lost_answers_charge_once(proxies: list[str], regions: Regions, customer: str) -> None:
    regions.links[0].losses = 2
    assert chat(proxies[0], customer).is_success
    eventually(lambda: regions.used("tokens", customer) == MOCK_TOKENS)


def test_a_stream_is_settled_at_its_end(proxies: list[str], regions: Regions, customer: str) -> None:
    answer = chat(proxies[1], customer, stream=True)
    assert "[DONE]" in answer.text and "ratelimit" in answer.headers
    eventually(lambda: 0 < regions.used("tokens", customer) < 100)


@pytest.mark.parametrize("stream", [False, True])
def test_a_call_holds_its_permit_until_it_ends(
    proxies: list[str], regions: Regions, customer: str, stream: bool
) -> None:
    with ThreadPoolExecutor() as threads:
        first = threads.submit(chat, proxies[0], customer, model="slow", stream=stream)
        eventually(lambda: regions.used("tokens", customer) > 0)
        assert chat(proxies[0], customer, model="slow", max_tokens=1).status_code == 429
        assert first.result().is_success
    eventually(lambda: chat(proxies[1], customer, model="slow").is_success)


@pytest.mark.parametrize("stream", [False, True])
def test_a_caller_that_hangs_up_leaks_no_permit(
    proxies: list[str], regions: Regions, customer: str, stream: bool
) -> None:
    with suppress(httpx.TimeoutException):
        chat(proxies[0], customer, timeout=2, model="slow", stream=stream)
    eventually(lambda: regions.used("tokens", customer) > 0)
    eventually(lambda: chat(proxies[1], customer, model="slow").is_success)


def test_a_failed_call_is_refunded_whatever_its_caller_sends(
    proxies: list[str], regions: Regions, customer: str
) -> None:
    forged = {"metadata": {"quorate_call": "another"}, "litellm_metadata": {"quorate_call": "another"}}
    for _ in range(3):
        assert chat(proxies[2], customer, model="broken", **forged).status_code == 500
    assert chat(proxies[2], customer, **forged).is_success
    eventually(lambda: regions.used("tokens", customer) == MOCK_TOKENS)
