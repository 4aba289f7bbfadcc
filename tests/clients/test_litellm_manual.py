"""The hook as the manual sets it up, with the manual's policies, in a proxy with two workers."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from litellm_cases import CHAT, MESSAGES, OWN_OPENAI, Case
from pages import example
from processes import HTTP, eventually, free_ports, running
from provider import PATIENCE, Provider

ACCOUNT = "only-for-this-test-0123456789"
KEY = {"authorization": f"Bearer sk-{ACCOUNT}"}


@dataclass
class Shop:
    url: str
    region: str
    admin: str
    log: Path
    provider: Provider


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder, base, provider = tmp_path_factory.mktemp("manual"), free_ports(11), Provider()
    urls = (f"http://127.0.0.1:{base + offset}" for offset in (10, 0, 3))
    shop = Shop(*urls, folder / "log", provider)
    (folder / "llm.yaml").write_text(example("metering.md", "policies:"))
    (folder / "limits.py").write_text(example("clients.md", "QuorateHook").replace("8000", str(base)))
    (folder / "litellm.yaml").write_text(example("clients.md", "model_list"))
    dev = [os.environ["DAEMON_BINARY"], "dev", "--regions", 1, "--policies", "llm.yaml", "--base-port", base]
    options = f"--config litellm.yaml --host 127.0.0.1 --port {base + 10} --num_workers 2"
    command = [sys.executable, "-c", "import litellm; litellm.run_server()", *options.split()]
    variables = provider.environment() | {"LITELLM_MASTER_KEY": f"sk-{ACCOUNT}"}
    with ExitStack() as stack:
        stack.enter_context(running(dev, cwd=folder))
        log = stack.enter_context(shop.log.open("w"))
        # In a group of its own, so that its workers end with it.
        proxy = subprocess.Popen(command, env=variables, cwd=folder, stdout=log, stderr=log, process_group=0)
        stack.enter_context(proxy)
        stack.callback(os.killpg, proxy.pid, signal.SIGKILL)
        eventually(lambda: proxy.poll() or shop.log.read_text().count("Application startup complete") >= 2, 600)
        assert proxy.poll() is None, shop.log.read_text()
        yield shop


def test_the_budget_has_the_prices_and_the_meter_has_the_models(shop: Shop) -> None:
    cases = [Case(CHAT, "small"), Case(MESSAGES, "large", stream=True)] * 10
    with ThreadPoolExecutor(20) as threads:
        assert set(threads.map(lambda case: case.call(shop.url, shop.provider, ACCOUNT), cases)) == {200}

    def rows() -> list[dict[str, dict[str, str]]]:
        return HTTP.get(f"{shop.admin}/v1/usage", params={"policy": "by-model"}).json()["usage"]

    eventually(lambda: {row["values"]["model"]: row["used"] for row in rows()} == {"small": 36_120, "large": 36_120})
    look = {"domain": "llm", "attributes": {"customer": rows()[0]["values"]["customer"]}, "cost": 0}
    limits = HTTP.post(f"{shop.region}/v1/check", json=look).json()["limits"]
    (budget,) = (limit for limit in limits if limit["policy"] == "budget")
    # Each call has 112 tokens of input, 300 cached ones, and 3,200 of output.
    small, large = 112 * 0.1 + 300 * 0.025 + 3200 * 0.4, 112 * 5 + 300 * 0.5 + 3200 * 25
    assert budget["limit"] - budget["remaining"] == 10 * (round(small) + round(large))


def test_the_defaults_refuse_what_cannot_be_billed(shop: Shop) -> None:
    run = {"assistant_id": "a", "custom_llm_provider": "openai"}
    assert HTTP.post(f"{shop.url}/v1/threads/thread_1/runs", json=run, headers=KEY).status_code == 403
    assert "refuse_unpriced=False" in shop.log.read_text()
    assert Case(OWN_OPENAI, "homemade").call(shop.url, shop.provider, ACCOUNT) == 403
    assert HTTP.get(f"{shop.url}/health", headers=KEY, timeout=PATIENCE).is_success
