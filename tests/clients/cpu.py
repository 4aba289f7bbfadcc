"""Measures the Python clients' CPU for a check, with one caller and with 64. `apps/cpu.ts` does so for TypeScript.

    python3 tests/clients/cpu.py http://127.0.0.1:8000      # with the wheel installed, beside `quorate dev`

Threads pass the interpreter's lock on at each system call, which costs most when another core is idle. A run under
`taskset -c 0` shows the client without that cost.
"""

import asyncio
import resource
import sys
import uuid
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median

from quorate import AsyncClient, Client

CALLERS, CALLS, ROUNDS = (1, 64), 1280, 5
DOMAIN, ATTRIBUTES = "billing", {"tenant": str(uuid.uuid4())}
#: Makes `CALLS` calls, with the given number of callers.
Case = Callable[[int], None]


def in_threads(threads: ThreadPoolExecutor, is_allowed: Callable[[], bool], callers: int) -> None:
    assert all(threads.map(lambda _: all(is_allowed() for _ in range(CALLS // callers)), range(callers)))


async def in_tasks(client: AsyncClient, callers: int) -> None:
    async def call() -> None:
        for _ in range(CALLS // callers):
            assert (await client.check(DOMAIN, ATTRIBUTES)).allowed

    await asyncio.gather(*(call() for _ in range(callers)))


def measure(case: Case, callers: int) -> tuple[float, float]:
    """A call's microseconds of CPU, and how often it puts a thread to sleep."""
    before = resource.getrusage(resource.RUSAGE_SELF)
    case(callers)
    after = resource.getrusage(resource.RUSAGE_SELF)
    seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return seconds * 1e6 / CALLS, (after.ru_nvcsw - before.ru_nvcsw) / CALLS


def compare(cases: dict[str, Case]) -> None:
    """The cases take turns, so that other load meets them alike."""
    for case in cases.values():
        case(max(CALLERS))
    rows = defaultdict(list)
    for _ in range(ROUNDS):
        for name, case in cases.items():
            for callers in CALLERS:
                rows[f"{name}, {callers} at once"].append(measure(case, callers))
    for name, rounds in rows.items():
        cpu, sleeps = zip(*rounds, strict=True)
        print(f"{name}: {median(cpu):.0f} µs ({min(cpu):.0f} to {max(cpu):.0f}), {median(sleeps):.1f} sleeps")


def main(url: str) -> None:
    client, async_client = Client(url, on_failure="closed"), AsyncClient(url, on_failure="closed")
    with asyncio.Runner() as loop, ThreadPoolExecutor(max(CALLERS)) as threads:
        cases: dict[str, Case] = {
            "AsyncClient": lambda callers: loop.run(in_tasks(async_client, callers)),
            "Client": partial(in_threads, threads, lambda: client.check(DOMAIN, ATTRIBUTES).allowed),
        }
        compare(cases)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
