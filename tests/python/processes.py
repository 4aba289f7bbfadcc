"""Processes on free ports, for the tests in Python."""

import itertools
import random
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx

HTTP = httpx.Client(trust_env=False, timeout=30, limits=httpx.Limits(max_keepalive_connections=0))
#: Below the range of outgoing connections, which could take a port before its server does.
FIRST_PORTS = itertools.cycle(random.sample(range(10_000, 15_000, 50), 100))


def eventually(holds: Callable[[], object], seconds: float = 20) -> None:
    end = time.monotonic() + seconds
    while True:
        with suppress(httpx.TransportError):
            if holds():
                return
        assert time.monotonic() < end, f"not within {seconds} s"
        time.sleep(0.1)


def free_ports(count: int = 1) -> int:
    """The first of `count` free ports in a row, at most 50."""
    while True:
        first = next(FIRST_PORTS)
        with ExitStack() as stack, suppress(OSError):
            for port in range(first, first + count):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
            return first


@contextmanager
def running(command: Sequence[object], env: dict[str, str] | None = None, cwd: Path | None = None) -> Iterator[None]:
    with subprocess.Popen([str(word) for word in command], env=env, cwd=cwd) as process:
        try:
            yield
        finally:
            process.kill()
