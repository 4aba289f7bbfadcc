"""HTTP for asyncio."""

import asyncio
import atexit
import ipaddress
import socket
import ssl
import time
import weakref
from collections.abc import AsyncGenerator, Callable
from typing import cast

from aiohappyeyeballs import AddrInfoType, start_connection

from . import batches, descriptors, wire
from .crowd import Crowd, Place
from .protocol import Reply
from .regions import Attempt, Region
from .scheduler import THREADS_MAX

#: The connections that a loop keeps idle. The threads that settle in the background keep the others.
IDLE_MAX = descriptors.IDLE_MAX - THREADS_MAX
#: How many calls of the back office a loop sends at once. They may be slow, so they have a queue of their own.
BACK_OFFICE_MAX = 32
#: How many full batches a loop sends at once. More would time out in the region, and that could fail open.
FULL_BATCHES_MAX = 16
#: The seconds for which a name's addresses are kept, and after which the next of them is tried too (RFC 8305).
ADDRESSES_TTL = 10
NEXT_ADDRESS_DELAY = 0.25

#: What the calls on one connection have in common: the host, the port and TLS.
Origin = tuple[str, int, ssl.SSLContext | None]


class Connections:
    """A client's use of each event loop's pool. Starlette's `TestClient`, for one, has a loop for every request."""

    def __init__(self, *, is_back_office: bool = False) -> None:
        self._is_back_office = is_back_office

    @property
    def is_busy(self) -> bool:
        """Whether this loop has a call on its way."""
        pool = _POOLS.get(asyncio.get_running_loop())
        return pool is not None and pool.crowd.places_wanted > 0

    def note_stall(self) -> None:
        """The loop was kept from its sockets for long, so the timeouts of the attempts on their way mean nothing."""
        if pool := _POOLS.get(asyncio.get_running_loop()):
            pool.crowd.note_stall()
            pool.full_batches.note_stall()

    async def send(
        self,
        attempt: Attempt,
        method: str,
        path: str,
        content: bytes | None,
        *,
        asked_at: float | None = None,
        is_full_batch: bool = False,
    ) -> Reply:
        """`asked_at` is for an attempt that has waited for its batch, while the loop may have stalled."""
        region, now = attempt.region, time.monotonic()
        if asked_at is not None and now >= attempt.deadline:
            return Reply.missing(region.url, TimeoutError("the loop has stalled"), was_sent=False, is_our_fault=True)
        place = Place(attempt.timeout, now if asked_at is None else asked_at)
        pool = _POOLS.get(asyncio.get_running_loop()) or await _new_pool()
        if self not in pool.users:
            pool.users.add(self)
        crowd = pool.back_office if self._is_back_office else pool.full_batches if is_full_batch else pool.crowd
        # When the present step times out, unless the call ends first.
        connection, ends_at = None, attempt.deadline
        try:
            await crowd.enter(place, attempt.deadline)
            if not (connection := pool.take(region)):
                ends_at = time.monotonic() + attempt.connect_timeout
                connection = await pool.connect(region, min(ends_at, attempt.deadline))
            request, ends_at = wire.request(region, method, path, content), time.monotonic() + attempt.timeout
            return await connection.exchange(region.url, request, min(ends_at, attempt.deadline))
        except OSError as error:
            if isinstance(error, TimeoutError):
                is_whole = ends_at < attempt.deadline
                is_our_fault = crowd.has_held_up(place, is_whole=is_whole)
                was_sent = connection is not None or (place.is_taken and not is_whole)
            else:
                is_our_fault, was_sent = not connection and descriptors.are_lacking(error), connection is not None
            if not connection and not is_our_fault:
                pool.forget_addresses(region)
            return Reply.missing(region.url, error, was_sent=was_sent, is_our_fault=is_our_fault)
        finally:
            crowd.leave(place)
            if connection:
                pool.give_back(connection)

    async def close(self) -> None:
        if pool := _POOLS.get(asyncio.get_running_loop()):
            pool.users.discard(self)
            if not pool.users:
                await pool.lifetime.aclose()


class _Pool:
    """The connections of one loop. They end with it, or when all their clients are closed."""

    def __init__(self) -> None:
        self.crowd, self.back_office = Crowd(descriptors.busy_max()), Crowd(BACK_OFFICE_MAX)
        self.full_batches = Crowd(min(descriptors.busy_max() // batches.ITEMS_MAX or 1, FULL_BATCHES_MAX))
        self.users: weakref.WeakSet[Connections] = weakref.WeakSet()
        self.lifetime = self._live()
        self._loop = asyncio.get_running_loop()
        self._open: set[_Connection] = set()
        #: The last was used last.
        self._idle: dict[Origin, list[_Connection]] = {}
        #: By host and port: a lookup that all calls share, and until when.
        self._lookups: dict[tuple[str, int], tuple[asyncio.Task[list[AddrInfoType]], float]] = {}

    def take(self, region: Region) -> "_Connection | None":
        idle = self._idle.get((region.host, region.port, region.tls))
        while idle:
            if not (connection := idle.pop()).is_stale:
                return connection
            self._drop(connection)
        return None

    def give_back(self, connection: "_Connection") -> None:
        # A call may outlast its pool.
        if connection.is_reusable and _POOLS.get(self._loop) is self:
            self._idle.setdefault(connection.origin, []).append(connection)
        else:
            self._drop(connection)
        # One stays for each call, or a crowd whose answers come together would connect again and again.
        while len(self._open) > IDLE_MAX + self.crowd.places_wanted:
            self._idle = {origin: idle for origin, idle in self._idle.items() if idle}
            if not self._idle:
                break
            self._drop(min(self._idle.values(), key=lambda idle: idle[0].used_at).pop(0))

    async def connect(self, region: Region, ends_at: float) -> "_Connection":
        origin, name = (region.host, region.port, region.tls), region.host.rstrip(".") if region.tls else None
        async with asyncio.timeout(ends_at - time.monotonic()):
            connected = await start_connection(await self._addresses(region), happy_eyeballs_delay=NEXT_ADDRESS_DELAY)
            _, connection = await self._loop.create_connection(
                lambda: _Connection(origin), sock=connected, ssl=region.tls, server_hostname=name
            )
        self._open.add(connection)
        return connection

    def forget_addresses(self, region: Region) -> None:
        self._lookups.pop((region.host, region.port), None)

    async def _addresses(self, region: Region) -> list[AddrInfoType]:
        """They take turns at being the first."""
        key, now = (region.host, region.port), time.monotonic()
        lookup, expires_at = self._lookups.get(key, (None, now))
        if not lookup or expires_at <= now or (lookup.done() and (lookup.cancelled() or lookup.exception())):
            lookup = self._loop.create_task(self._look_up(*key))
            # All of its callers may have given up.
            lookup.add_done_callback(lambda done: done.cancelled() or done.exception())
            self._lookups[key] = lookup, now + ADDRESSES_TTL
        addresses = await asyncio.shield(lookup)
        in_turn = addresses.copy()
        addresses.append(addresses.pop(0))
        return in_turn

    async def _look_up(self, host: str, port: int) -> list[AddrInfoType]:
        try:
            ipaddress.ip_address(host)
        except ValueError:
            return list(await self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        # A number need not wait for a thread.
        return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))

    def _drop(self, connection: "_Connection") -> None:
        self._open.discard(connection)
        connection.close()

    async def _live(self) -> AsyncGenerator[None, None]:
        """A generator, because `asyncio.run` closes those at its end."""
        _POOLS[self._loop] = self
        try:
            yield
        finally:
            if _POOLS.pop(self._loop, None):
                self._idle.clear()
                while self._open:
                    self._open.pop().close()


class _Connection(asyncio.BufferedProtocol):
    """With a buffer of its own, since asyncio would allocate 256 KiB for each read."""

    _transport: asyncio.Transport

    def __init__(self, origin: Origin) -> None:
        self.origin, self.used_at = origin, time.monotonic()
        self._loop, self._reader = asyncio.get_running_loop(), wire.Reader()
        self._buffer = memoryview(bytearray(wire.READ_MAX))
        self._url = ""
        #: It stays if the call gives up, so that a late answer reaches no other call.
        self._awaited: asyncio.Future[Reply] | None = None

    @property
    def is_reusable(self) -> bool:
        return self._awaited is None and self._reader.is_reusable and not self._transport.is_closing()

    @property
    def is_stale(self) -> bool:
        return time.monotonic() > self.used_at + wire.IDLE_SECONDS or self._transport.is_closing()

    async def exchange(self, url: str, request: bytes, ends_at: float) -> Reply:
        if self._transport.is_closing():
            raise ConnectionError("the connection has closed")
        awaited: asyncio.Future[Reply] = self._loop.create_future()
        self._url, self._awaited = url, awaited
        self._transport.write(request)
        timer = self._loop.call_later(ends_at - time.monotonic(), self._time_out)
        try:
            return await awaited
        finally:
            timer.cancel()

    def close(self) -> None:
        if not self._transport.is_closing():
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if not (awaited := self._awaited) or awaited.done():
            return self.close()
        try:
            if reply := self._reader.read(self._url, self._buffer[:nbytes]):
                self._awaited, self.used_at = None, time.monotonic()
                awaited.set_result(reply)
        except ConnectionError as error:
            self._fail(error)

    def connection_lost(self, error: Exception | None) -> None:
        if error:
            self._fail(ConnectionError(f"the connection has broken: {error!r}"))
        else:
            self.buffer_updated(0)

    def _time_out(self) -> None:
        self._fail(TimeoutError("no answer has come in time"))

    def _fail(self, error: OSError) -> None:
        if self._awaited and not self._awaited.done():
            self._awaited.set_exception(error)


_POOLS: dict[asyncio.AbstractEventLoop, _Pool] = {}


async def _new_pool() -> _Pool:
    _abandon(lambda loop: loop.is_closed())
    await anext((pool := _Pool()).lifetime)
    return pool


def _abandon(has_ended: Callable[[asyncio.AbstractEventLoop], bool]) -> None:
    """For loops that were not shut down, and can close nothing any more. Their sockets close when they are dropped."""
    for loop in filter(has_ended, list(_POOLS)):
        _POOLS.pop(loop, None)


atexit.register(_abandon, lambda loop: not loop.is_running())
