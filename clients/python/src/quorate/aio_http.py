"""HTTP for asyncio, with aiohttp."""

import asyncio
import atexit
import time
import weakref
from collections.abc import AsyncGenerator, Callable
from math import inf

import aiohttp

from .protocol import Reply
from .regions import Attempt


class Connections:
    """A client's use of each event loop's pool. Starlette's `TestClient`, for one, has a loop for every request."""

    async def post(self, attempt: Attempt, path: str, content: bytes) -> Reply:
        region, pool = attempt.region, await self._pool()
        timeout = aiohttp.ClientTimeout(connect=attempt.connect_timeout, sock_read=attempt.timeout, ceil_threshold=inf)
        try:
            async with (
                asyncio.timeout(attempt.deadline - time.monotonic()),
                pool.session.post(
                    region.url + path,
                    data=content,
                    headers=region.headers,
                    ssl=region.tls or True,
                    allow_redirects=False,
                    timeout=timeout,
                ) as answer,
            ):
                return Reply.read(region.url, answer.status, answer.headers, await answer.read())
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            pool.connector.clear_dns_cache()
            return Reply.missing(region.url, error, was_sent=False)
        except (aiohttp.ClientError, OSError) as error:
            return Reply.missing(region.url, error, was_sent=True)

    async def close(self) -> None:
        if pool := _POOLS.get(asyncio.get_running_loop()):
            pool.users.discard(self)
            if not pool.users:
                await pool.lifetime.aclose()

    async def _pool(self) -> "_Pool":
        if (pool := _POOLS.get(asyncio.get_running_loop())) is None:
            _abandon(lambda loop: loop.is_closed())
            pool = _Pool()
            await anext(pool.lifetime)
        pool.users.add(self)
        return pool


class _Pool:
    """The connections of one loop. They end with it, or when all their clients are closed."""

    def __init__(self) -> None:
        # A queue for connections would turn a flood into timeouts, which may fail open.
        self.connector = _Connector(limit=0)
        self.session = aiohttp.ClientSession(connector=self.connector, cookie_jar=aiohttp.DummyCookieJar())
        self.users: weakref.WeakSet[Connections] = weakref.WeakSet()
        self.lifetime = self._live(asyncio.get_running_loop())

    async def _live(self, loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None, None]:
        """A generator, because `asyncio.run` closes those at its end."""
        _POOLS[loop] = self
        try:
            yield
        finally:
            _POOLS.pop(loop, None)
            await self.session.close()


class _Connector(aiohttp.TCPConnector):
    def __del__(self, _warnings: object = None) -> None:
        """Logs nothing: a client need not be closed, and an abandoned pool's sockets close by themselves."""


_POOLS: dict[asyncio.AbstractEventLoop, _Pool] = {}


def _abandon(has_ended: Callable[[asyncio.AbstractEventLoop], bool]) -> None:
    """For loops that were not shut down, and can close nothing any more."""
    for loop in filter(has_ended, list(_POOLS)):
        if pool := _POOLS.pop(loop, None):
            pool.session.detach()


atexit.register(_abandon, lambda loop: not loop.is_running())
