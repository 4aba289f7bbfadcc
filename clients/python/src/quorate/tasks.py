"""Work that must go on when its request is cancelled."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from .protocol import QuorateError

#: The event loop holds its tasks only weakly.
_RUNNING: set[asyncio.Task[None]] = set()


def in_background(work: Coroutine[None, None, None]) -> None:
    """Nobody is left to tell if Quorate refuses a call."""

    async def quietly() -> None:
        with suppress(QuorateError):
            await work

    _RUNNING.add(task := asyncio.create_task(quietly()))
    task.add_done_callback(_RUNNING.discard)


def is_idle() -> bool:
    return not _RUNNING


async def outlast(task: asyncio.Task[Any]) -> None:
    """Waits for `task`, however often the waiting is cancelled. For code that is already on its way out."""
    while not task.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([task])
