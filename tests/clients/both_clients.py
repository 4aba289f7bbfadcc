"""Lets one test drive `AsyncClient` and its metered calls as it drives `Client`, and read their warnings."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Thread
from typing import Any

from quorate import AsyncClient, Client

KINDS = ["blocking", "async"]
#: Takes the arguments of `Client`. `on_failure` is `closed` by default.
Make = Callable[..., Client]


class Blocking:
    def __init__(self, inner: object, loop: asyncio.AbstractEventLoop) -> None:
        self._inner, self._loop = inner, loop

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._inner, name)
        if not asyncio.iscoroutinefunction(found):
            return found

        def run(*arguments: Any, **options: Any) -> Any:
            result = asyncio.run_coroutine_threadsafe(found(*arguments, **options), self._loop).result(60)
            return Blocking(result, self._loop) if name == "begin" else result

        return run


@contextmanager
def clients_of(kind: str, default_url: str) -> Iterator[Make]:
    """They are closed at the end."""
    loop, clients = asyncio.new_event_loop(), []
    Thread(target=loop.run_forever, daemon=True).start()

    def make(url: str | list[str] = default_url, on_failure: Any = "closed", **options: Any) -> Any:
        client = (Client if kind == "blocking" else AsyncClient)(url, on_failure=on_failure, **options)
        clients.append(client if kind == "blocking" else Blocking(client, loop))
        return clients[-1]

    yield make
    for client in clients:
        client.close()
    loop.call_soon_threadsafe(loop.stop)


def by_hand(log: str) -> list[tuple[str, dict[str, Any]]]:
    """The URL and the body of each warning."""
    ends = (line.partition("by hand: POST ")[2] for line in log.splitlines() if "Quorate has not confirmed" in line)
    return [(url, json.loads(body)) for url, body in (end.split(" ", 1) for end in ends)]
