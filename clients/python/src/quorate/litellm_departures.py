"""Keeps from LiteLLM that a caller has left, until the answer begins.

LiteLLM 1.117 cancels a stream whose caller leaves before the first chunk, as while the model reasons. The provider then
never tells the usage. Once the answer has begun, the hook stands in the stream and can read it to its end.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from .asgi_types import App, Receive, Scope, Send
from .litellm_streams import FINISH_MAX

#: Whether the call of a request's task must go on without its caller.
GoesOn = Callable[[object], Awaitable[bool]]


def delaying_departures(app: App, goes_on: GoesOn) -> App:
    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await app(scope, receive, send)
        task, has_begun = asyncio.current_task(), asyncio.Event()

        async def receive_late() -> Any:
            message = await receive()
            if message["type"] == "http.disconnect" and not has_begun.is_set() and await goes_on(task):
                with suppress(TimeoutError):
                    async with asyncio.timeout(FINISH_MAX):
                        await has_begun.wait()
                has_begun.set()
            return message

        async def send_and_note(message: Any) -> None:
            has_begun.set()
            await send(message)

        try:
            await app(scope, receive_late, send_and_note)
        finally:
            has_begun.set()

    return serve
