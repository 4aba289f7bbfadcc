"""Blocking HTTP."""

import os
import select
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from . import descriptors, wire
from .protocol import Reply
from .regions import ALPN, Attempt, Region


class Connections:
    """Each thread that calls gets one. Few are kept."""

    def __init__(self) -> None:
        #: By process too: a forked worker would read its siblings' answers. The last was used last.
        self._idle: dict[tuple[int, Region], deque[_Connection]] = {}

    def send(self, attempt: Attempt, method: str, path: str, content: bytes | None) -> Reply:
        region = attempt.region
        if (idle := self._idle.get(key := (os.getpid(), region))) is None:
            idle = self._idle.setdefault(key, deque(maxlen=descriptors.IDLE_MAX))
        try:
            connection = _take(idle) or _Connection(_connect(region, attempt.connect_timeout))
        except OSError as error:
            return Reply.missing(region.url, error, was_sent=False, is_our_fault=descriptors.are_lacking(error))
        try:
            reply = connection.exchange(region.url, wire.request(region, method, path, content), attempt.timeout)
        except OSError as error:
            connection.close()
            return Reply.missing(region.url, error, was_sent=True)
        if connection.reader.is_reusable:
            idle.append(connection)
        return reply

    def close(self) -> None:
        self._idle.clear()


class _Connection:
    """It closes when it is dropped."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket, self.reader, self._used_at = connected, wire.Reader(), time.monotonic()
        self._has_input: Callable[[], object]
        # `select` cannot take a high descriptor, and Windows has no `poll`.
        if hasattr(select, "poll"):
            (poll := select.poll()).register(connected, select.POLLIN)
            self._has_input = partial(poll.poll, 0)
        else:
            self._has_input = partial(_is_readable, connected)

    @property
    def is_stale(self) -> bool:
        """An unused connection has input only if its server has closed it."""
        return time.monotonic() > self._used_at + wire.IDLE_SECONDS or bool(self._has_input())

    def exchange(self, url: str, request: bytes, timeout: float) -> Reply:
        if timeout != self._socket.gettimeout():
            self._socket.settimeout(timeout)
        self._socket.sendall(request)
        while not (reply := self.reader.read(url, self._socket.recv(wire.READ_MAX))):
            pass
        self._used_at = time.monotonic()
        return reply

    def close(self) -> None:
        self._socket.close()

    __del__ = close


def _take(idle: deque[_Connection]) -> _Connection | None:
    # Another thread may take the last one.
    with suppress(IndexError):
        while (connection := idle.pop()).is_stale:
            connection.close()
        return connection
    return None


def _connect(region: Region, timeout: float) -> socket.socket:
    """Each address of a name gets the whole `timeout`, or a silent one would use it up."""
    plain = socket.create_connection((region.host, region.port), timeout)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    if not region.tls:
        return plain
    region.tls.set_alpn_protocols(ALPN)
    return region.tls.wrap_socket(plain, server_hostname=region.host.rstrip("."))


def _is_readable(connected: socket.socket) -> bool:
    return bool(select.select([connected], [], [], 0)[0])
