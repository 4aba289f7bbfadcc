"""Brings outcomes from the client's threads to the event loops that await them."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial

#: An outcome that is done, and the future that a task awaits for it.
Wakeup = tuple[Future[bool], asyncio.Future[bool]]


class _Thread(threading.local):
    #: Set within `together`.
    held: dict[asyncio.AbstractEventLoop, list[Wakeup]] | None = None


_THREAD = _Thread()


def awaiting(outcome: Future[bool]) -> asyncio.Future[bool]:
    """Like `asyncio.wrap_future`, but a cancellation leaves the outcome alone."""
    awaited: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    outcome.add_done_callback(partial(_note, awaited))
    return awaited


@contextmanager
def together() -> Iterator[None]:
    """The outcomes of this block reach each loop in one turn, so that their callers' next calls share a batch too."""
    outer = _THREAD.held
    held = _THREAD.held = {}
    try:
        yield
    finally:
        _THREAD.held = outer
        for loop, wakeups in held.items():
            _wake(loop, wakeups)


def _note(awaited: asyncio.Future[bool], outcome: Future[bool]) -> None:
    if (held := _THREAD.held) is None:
        _wake(awaited.get_loop(), [(outcome, awaited)])
    else:
        held.setdefault(awaited.get_loop(), []).append((outcome, awaited))


def _wake(loop: asyncio.AbstractEventLoop, wakeups: list[Wakeup]) -> None:
    # The loop may have closed.
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(_deliver, wakeups)


def _deliver(wakeups: list[Wakeup]) -> None:
    for outcome, awaited in wakeups:
        if awaited.cancelled():
            continue
        if error := outcome.exception():
            awaited.set_exception(error)
        else:
            awaited.set_result(outcome.result())
