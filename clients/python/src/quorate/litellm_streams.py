"""Stands in a stream between a provider and its caller."""

import asyncio
import json
import re
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import aclosing, suppress
from typing import Any

import anyio

from .tasks import outlast
from .usage import Usage, field
from .written import LINE_MAX, Written

#: The seconds for which a stream is read after its caller has left.
FINISH_MAX = 600
EVENT_END = re.compile(rb"(?<=\n\n)|(?<=\r\n\r\n)")


class Stream:
    def __init__(self, *, is_finished_alone: bool, hides_usage: bool) -> None:
        self.written = Written()
        self.has_begun = False
        self.closed = asyncio.Event()
        self.is_finished_alone, self._hides_usage = is_finished_alone, hides_usage

    async def relay(self, source: AsyncIterable[Any]) -> AsyncGenerator[Any]:
        self.has_begun = True
        chunks = self._noted(source)
        chunks = _to_the_end(chunks) if self.is_finished_alone else chunks
        chunks = _without_usage(chunks) if self._hides_usage else chunks
        try:
            async with aclosing(chunks):
                async for chunk in chunks:
                    yield chunk
        finally:
            self.closed.set()

    def tap(self, response: Any) -> None:
        """An answer on a provider's own route passes no hook. LiteLLM reads it from this response of httpx."""
        read, hides = getattr(response, "quorate_tap", (response.aiter_bytes, False))
        # Every hook must see the usage before it is hidden.
        hides, self._hides_usage = hides or self._hides_usage, False

        def relayed(*arguments: Any, **options: Any) -> AsyncGenerator[Any]:
            return self.relay(read(*arguments, **options))

        response.quorate_tap = (relayed, hides)
        response.aiter_bytes = (lambda: _without_usage(relayed())) if hides else relayed

    async def _noted(self, source: AsyncIterable[Any]) -> AsyncGenerator[Any]:
        try:
            async for chunk in source:
                self.written.note(chunk)
                yield chunk
        except Exception:
            self.written.has_error = True
            raise
        self.written.has_ended = True


async def _to_the_end(chunks: AsyncIterable[Any]) -> AsyncGenerator[Any]:
    """Does not close before `chunks` has ended, because LiteLLM then hangs up on the provider."""
    sender, receiver = anyio.create_memory_object_stream[Any]()

    async def read() -> None:
        with sender:
            async for chunk in chunks:
                with suppress(anyio.BrokenResourceError):
                    await sender.send(chunk)

    reading = asyncio.create_task(read())
    try:
        with receiver:
            async for chunk in receiver:
                yield chunk
        await reading
    finally:
        limit = asyncio.get_running_loop().call_later(FINISH_MAX, reading.cancel)
        with anyio.CancelScope(shield=True):
            await outlast(reading)
        limit.cancel()
        if not reading.cancelled():
            reading.exception()


async def _without_usage(chunks: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
    """Drops the chunk of OpenAI's that has only the usage. A caller that has not asked for it may fail on it."""
    rest = b""
    async with aclosing(chunks):
        async for chunk in chunks:
            if isinstance(chunk, bytes):
                *events, rest = EVENT_END.split(rest + chunk)
                if len(rest) > LINE_MAX:
                    events, rest = [*events, rest], b""
                if kept := b"".join(event for event in events if not _is_only_usage(_parsed(event))):
                    yield kept
            elif not _is_only_usage(chunk):
                yield chunk
    if rest:
        yield rest


def _parsed(event: bytes) -> object:
    with suppress(ValueError, RecursionError):
        return json.loads(event.removeprefix(b"data:"))
    return None


def _is_only_usage(chunk: object) -> bool:
    if not Usage.of(chunk).total:
        return False
    said = ("finish_reason", "text", "delta.content", "delta.tool_calls", "delta.reasoning_content")
    return not any(field(choice, path) for choice in field(chunk, "choices") or () for path in said)
