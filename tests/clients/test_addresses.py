"""The Python clients with a host name that has several addresses."""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
from support import Connect, Regions


class Name:
    """What `region.test` resolves to, and how slowly."""

    def __init__(self) -> None:
        self.addresses = ["127.0.0.1"]
        self.delay = 0.0
        self._resolve = socket.getaddrinfo

    def resolve(self, host: str | bytes, *more: Any, **options: Any) -> list[Any]:
        if host not in ("region.test", b"region.test"):
            return self._resolve(host, *more, **options)
        time.sleep(self.delay)
        return [found for address in self.addresses for found in self._resolve(address, *more, **options)]


@pytest.fixture
def name(monkeypatch: pytest.MonkeyPatch) -> Name:
    name = Name()
    monkeypatch.setattr(socket, "getaddrinfo", name.resolve)
    return name


@contextmanager
def silent(count: int, port: int) -> Iterator[list[str]]:
    """With a full backlog they drop attempts to connect, as a dead host does."""
    addresses = [f"127.0.0.{2 + index}" for index in range(count)]
    with ExitStack() as stack:
        for address in addresses:
            stack.enter_context(socket.create_server((address, port), backlog=0))
            stack.enter_context(socket.create_connection((address, port)))
        yield addresses


@pytest.mark.parametrize("count", [1, 2])
def test_silent_addresses_cost_no_request(connect: Connect, regions: Regions, name: Name, count: int) -> None:
    port = regions.links[0].server_address[1]
    check = connect(f"http://region.test:{port}")
    with silent(count, port) as addresses:
        name.addresses = [*addresses, "127.0.0.1"]
        assert [check().decided for _ in range(3)] == [True] * 3


def test_a_slow_connection_leaves_the_answer_its_time(connect: Connect, regions: Regions, name: Name) -> None:
    link = regions.links[0]
    name.delay = link.delay = 1.6
    assert connect(f"http://region.test:{link.server_address[1]}", timeout=6)().decided
    assert link.calls == 1


def test_a_name_that_has_moved_is_looked_up_again(connect: Connect, regions: Regions, name: Name) -> None:
    check, name.addresses = connect(f"http://region.test:{regions.links[0].server_address[1]}"), ["127.0.0.2"]
    assert not check().decided
    name.addresses = ["127.0.0.1"]
    assert check().decided
