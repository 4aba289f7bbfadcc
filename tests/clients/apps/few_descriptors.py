"""Calls at once with few descriptors, and prints what became of the calls. Run by `test_descriptors.py`."""

import asyncio
import json
import os
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from quorate import AsyncClient, Client, Decision


async def main(url: str, kind: str, customer: str, calls: int, spare: int, timeout: float, gap: float) -> None:
    options, values = {"on_failure": "open", "timeout": timeout}, {"customer": customer}
    blocking, client, threads = Client(url, **options), AsyncClient(url, **options), ThreadPoolExecutor(calls)
    before, taken = len(os.listdir("/dev/fd")), []
    with suppress(OSError):
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    for descriptor in taken[:spare]:
        os.close(descriptor)

    async def check(after: float) -> Decision:
        await asyncio.sleep(after)
        return await client.check("crowd", values)

    if kind == "blocking":
        decisions = list(threads.map(lambda _: blocking.check("crowd", values), range(calls)))
    else:
        decisions = await asyncio.gather(*(check(after=index * gap) for index in range(calls)))

    for descriptor in taken[spare:]:
        os.close(descriptor)
    await asyncio.sleep(0)
    outcomes = Counter("decided" if one.decided else "admitted" if one.allowed else "denied" for one in decisions)
    print(json.dumps([outcomes, len(os.listdir("/dev/fd")) - before]))


asyncio.run(main(**json.loads(sys.argv[1])))
