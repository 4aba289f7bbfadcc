"""Processes on free ports, for the tests in Python."""

import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx

HTTP = httpx.Client(trust_env=False, timeout=30, limits=httpx.Limits(max_keepalive_connections=0))


def eventually(holds: Callable[[], object], seconds: float = 20) -> None:
    end = time.monotonic() + seconds
    while True:
        with suppress(httpx.TransportError):
            if holds():
                return
        assert time.monotonic() < end, f"not within {seconds} s"
        time.sleep(0.1)


def free_ports(count: int = 1) -> int:
    """The first of `count` free ports in a row."""
    while True:
        with ExitStack() as stack, suppress(OSError, OverflowError):
            first = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for port in range(first + 1, first + count):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
            return int(first)


@contextmanager
def running(command: Sequence[object], env: dict[str, str] | None = None, cwd: Path | None = None) -> Iterator[None]:
    with subprocess.Popen([str(word) for word in command], env=env, cwd=cwd) as process:
        try:
            yield
        finally:
            process.kill()
