"""What each path of the Python clients costs its caller, beside the library `limits` on redis-py.

    DAEMON_BINARY=target/release/quorate python3 benches/clients/python.py [--baseline FOLDER] [WORD...]

It needs redis-server, this checkout's client, and the packages `limits[redis]` and `httpx`. With `litellm[proxy]` it
also measures the hook. WORD selects the cases whose names have it. FOLDER is the package `quorate` of another version,
which gets a column of its own.

One region has 500 returning tenants. The sides take turns, so that other load meets them alike. Figures are medians:
the CPU of the calling process for a call, with all its threads, and the calls a second.
"""

import argparse
import asyncio
import importlib
import importlib.util
import json
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from types import ModuleType
from typing import Any

import limits
import limits.aio.storage
import limits.aio.strategies
import quorate

sys.path.append(str(Path(__file__).parents[2] / "tests/python"))
from processes import HTTP, eventually, free_ports, running  # noqa: E402

TENANTS, CALLS, ROUNDS, CALLERS = 500, 1600, 5, (1, 32)
COMMON = {"match": [{"key": "customer"}], "mode": "strict"}
RATE = {"limit": {"rate": "100000/s"}}
TOKENS = {"cost": "tokens", "limit": {"quota": 4 * 10**9, "per": "month"}, "usage": {"keep": "40d"}}
POLICIES = [
    {"name": "plain", "domain": "plain", **RATE},
    {"name": "rate", "domain": "plan", "customer_key": "customer", **RATE},
    {"name": "month", "domain": "plan", "customer_key": "customer", **TOKENS},
    {"name": "seats", "domain": "seats", "limit": {"concurrent": 1000, "ttl": "60s"}},
]
ESTIMATE, USED = {"tokens": 400}, {"tokens": 250}

#: Makes one call for a tenant, and says whether it has passed.
Call = Callable[[str], bool] | Callable[[str], Awaitable[bool]]
Json = dict[str, Any]


def blocking_calls(client: quorate.Client) -> dict[str, Call]:
    def check(tenant: str) -> bool:
        return client.check("plain", {"customer": tenant}).allowed

    def plan(tenant: str) -> bool:
        return client.check("plan", {"customer": tenant}, costs=ESTIMATE).allowed

    def hold(tenant: str) -> bool:
        with client.hold("seats", {"customer": tenant}) as permit:
            return permit.held

    def metered(tenant: str) -> bool:
        call = client.begin("plan", {"customer": tenant}, costs=ESTIMATE)
        call.add(USED)
        return call.end()

    def report(tenant: str) -> bool:
        return client.report("plan", {"customer": tenant}, costs=USED)

    return {f"{call.__name__}, blocking": call for call in (check, plan, hold, metered, report)}


def asyncio_calls(package: ModuleType, client: quorate.AsyncClient) -> dict[str, Call]:
    async def check(tenant: str) -> bool:
        return (await client.check("plain", {"customer": tenant})).allowed

    async def plan(tenant: str) -> bool:
        return (await client.check("plan", {"customer": tenant}, costs=ESTIMATE)).allowed

    async def hold(tenant: str) -> bool:
        async with client.hold("seats", {"customer": tenant}) as permit:
            return permit.held

    async def metered(tenant: str) -> bool:
        call = await client.begin("plan", {"customer": tenant}, costs=ESTIMATE)
        call.add(USED)
        return await call.end()

    async def report(tenant: str) -> bool:
        return await client.report("plan", {"customer": tenant}, costs=USED)

    asgi = importlib.import_module(f"{package.__name__}.asgi")
    limited = asgi.QuorateMiddleware(application, client=client, domain="plain", attributes=lambda scope: scope["user"])

    async def middleware(tenant: str) -> bool:
        answer: list[Json] = []

        async def send(message: Json) -> None:
            answer.append(message)

        await limited({"type": "http", "user": {"customer": tenant}}, None, send)
        return bool(answer[0]["status"] == 200)

    return {f"{call.__name__}, asyncio": call for call in (check, plan, hold, metered, report, middleware)}


async def application(_scope: Json, _receive: object, send: Callable[[Json], Awaitable[None]]) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/plain")]})
    await send({"type": "http.response.body", "body": b"hello"})


def hook_calls(package: ModuleType, client: quorate.AsyncClient) -> dict[str, Call]:
    """Calls the hook as LiteLLM's proxy does for a short chat, so that the proxy's own work does not count."""
    # Or LiteLLM would download its prices.
    os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
    from litellm import ModelResponse
    from litellm.proxy._types import UserAPIKeyAuth

    hook = importlib.import_module(f"{package.__name__}.litellm").QuorateHook(client, domain="plan")
    model, key = "gpt-4.1-nano", UserAPIKeyAuth(request_route="/chat/completions")
    answer = ModelResponse(model=model, usage={"prompt_tokens": 50, "completion_tokens": 200, "total_tokens": 250})
    log = {"model": model, "prompt_tokens": 50, "completion_tokens": 200, "total_tokens": 250, "model_id": ""}
    log |= {"id": "answer", "cache_hit": False, "response_cost": 0.000085}

    async def request(tenant: str) -> Any:
        messages = [{"role": "user", "content": "Name the planets, and say what each is made of. " * 4}]
        data: Json = {"model": model, "messages": messages, "max_tokens": 350, "metadata": {"user_api_key": tenant}}
        await hook.async_pre_call_hook(key.model_copy(update={"team_id": tenant}), None, data, "acompletion")
        await hook.async_post_call_response_headers_hook(data, key, answer)
        await hook.async_logging_hook({**data, "standard_logging_object": log}, answer, "acompletion")
        return data["metadata"][hook.call_key]

    async def call(tenant: str) -> bool:
        name = await asyncio.create_task(request(tenant))
        # The hook settles after the request's task has ended, and tells nobody when.
        while name in hook._running:
            await asyncio.sleep(0.002)
        return True

    return {"LiteLLM hook, asyncio": call}


def library_calls(redis_url: str) -> dict[str, Call]:
    """A plan is two limits there, without usage."""
    rate, month = limits.parse("100000/second"), limits.parse("4000000000/month")
    blocking = limits.strategies.FixedWindowRateLimiter(limits.storage.RedisStorage(redis_url))
    storage = limits.aio.storage.RedisStorage(f"async+{redis_url}", implementation="redispy")
    other = limits.aio.strategies.FixedWindowRateLimiter(storage)

    def plan(tenant: str) -> bool:
        return bool(blocking.hit(rate, tenant) and blocking.hit(month, tenant, cost=ESTIMATE["tokens"]))

    async def async_plan(tenant: str) -> bool:
        return bool(await other.hit(rate, tenant) and await other.hit(month, tenant, cost=ESTIMATE["tokens"]))

    return {
        "check, blocking": partial(blocking.hit, month),
        "plan, blocking": plan,
        "check, asyncio": partial(other.hit, month),
        "plan, asyncio": async_plan,
    }


def tenants_of(caller: int, callers: int) -> Iterator[str]:
    return (f"tenant-{number % TENANTS}" for number in range(caller, CALLS, callers))


def in_threads(threads: ThreadPoolExecutor, call: Any, callers: int) -> bool:
    return all(list(threads.map(lambda caller: all(map(call, tenants_of(caller, callers))), range(callers))))


def in_tasks(loop: asyncio.Runner, call: Any, callers: int) -> bool:
    async def one(caller: int) -> bool:
        return all([await call(tenant) for tenant in tenants_of(caller, callers)])

    async def together() -> bool:
        return all(await asyncio.gather(*map(one, range(callers))))

    return loop.run(together())


def measure(run: Callable[[], bool]) -> tuple[float, float]:
    """A call's microseconds of CPU, and the calls a second."""
    cpu, began_at = time.process_time(), time.perf_counter()
    if not run():
        sys.exit("a call was denied or not confirmed, so its figures would mean nothing")
    return (time.process_time() - cpu) * 1e6 / CALLS, CALLS / (time.perf_counter() - began_at)


def compare(runs: list[Callable[[], bool] | None]) -> list[str]:
    """A cell for each side. The first round gets leases and connections, and does not count."""
    for run in filter(None, runs):
        run()
    rounds = [[measure(run) if run else (0, 0) for run in runs] for _ in range(ROUNDS)]
    sides = (map(median, zip(*side, strict=True)) for side in zip(*rounds, strict=True))
    return [f"{cpu:,.0f} µs, {rate:,.0f}/s" if rate else "" for cpu, rate in sides]


@contextmanager
def servers() -> Iterator[tuple[str, str]]:
    """Gives the URLs of a region, and of the library's own Redis."""
    port = free_ports(6)
    listen = {name: f"127.0.0.1:{port + offset}" for offset, name in enumerate(["http", "grpc", "peer", "admin"])}
    store = {"redis": {"url": f"redis://127.0.0.1:{port + 4}", "timeout": "2s"}}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "policies.yaml").write_text(json.dumps({"policies": [COMMON | policy for policy in POLICIES]}))
        region = {"data_dir": "data", "policies": "policies.yaml", "listen": listen, "store": store}
        (folder / "region.yaml").write_text(json.dumps(region))
        for redis_port in port + 4, port + 5:
            options = ["--bind", "127.0.0.1", "--port", redis_port, "--save", "", "--logfile", os.devnull]
            stack.enter_context(running(["redis-server", *options], cwd=folder))
        daemon = [Path(os.environ["DAEMON_BINARY"]).resolve(), "serve", "--config", "region.yaml"]
        stack.enter_context(running(daemon, env=os.environ | {"RUST_LOG": "error"}, cwd=folder))
        url, check = f"http://{listen['http']}", {"domain": "plain", "attributes": {"customer": "nobody"}}
        eventually(lambda: HTTP.post(f"{url}/v1/check", json=check).is_success, 60)
        yield url, f"redis://127.0.0.1:{port + 5}"


def load(folder: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location("baseline", folder / "__init__.py")
    assert spec and spec.loader
    sys.modules[spec.name] = package = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(package)
    return package


def main(baseline: Path | None, words: list[str]) -> None:
    def is_wanted(name: str) -> bool:
        return not words or any(word in name for word in words)

    with servers() as (url, redis_url), asyncio.Runner() as loop, ExitStack() as stack:
        threads, sides = stack.enter_context(ThreadPoolExecutor(max(CALLERS))), {}
        for package in [quorate, load(baseline)] if baseline else [quorate]:
            client = stack.enter_context(package.Client(url, on_failure="closed", timeout=30))
            other = package.AsyncClient(url, on_failure="closed", timeout=30)
            stack.callback(loop.run, other.close())
            sides[package.__name__] = blocking_calls(client) | asyncio_calls(package, other)
            if is_wanted("LiteLLM hook, asyncio") and importlib.util.find_spec("litellm"):
                sides[package.__name__] |= hook_calls(package, other)
        sides["limits"] = library_calls(redis_url)
        print(f"| call | at once | {' | '.join(sides)} |\n{'| --- ' * (len(sides) + 2)}|")
        for name in filter(is_wanted, sides["quorate"]):
            drive = partial(in_tasks, loop) if "asyncio" in name else partial(in_threads, threads)
            for callers in CALLERS:
                runs = [partial(drive, side[name], callers) if name in side else None for side in sides.values()]
                print(f"| {name} | {callers} | {' | '.join(compare(list(runs)))} |", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, metavar="FOLDER")
    parser.add_argument("words", nargs="*", metavar="WORD")
    main(**vars(parser.parse_args()))
