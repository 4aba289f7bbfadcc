"""Tells whether the caller of an ASGI request has got a failure."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from .asgi_types import STARTS, App, Message, Receive, Scope, Send, status_of
from .tasks import outlast

DISCONNECTS = ("http.disconnect", "websocket.disconnect")
#: How many messages are read ahead to find a disconnect behind an unread body.
AHEAD_MAX = 64
#: A message that is ready arrives within this many turns of the loop, also through other middleware.
TURNS = 32
#: The seconds for one that another thread brings, as in Granian. A failure is answered this much later.
PATIENCE = 0.02
#: Where a request has the `Caller` that stands outside all of the application's middleware.
OUTERMOST = "quorate.caller"


class Caller:
    """Stands between the server and the application. A caller that has left may have caused a failure by leaving."""

    def __init__(self, scope: Scope, receive: Receive, send: Send, *, is_watched: bool) -> None:
        self._is_http, self._receive, self._send = scope["type"] == "http", receive, send
        self.receive: Receive = self._next_message if is_watched else receive
        self.send: Send = self._send_and_note if is_watched else send
        self._is_watched = is_watched
        self._outermost: Caller | None = scope.get(OUTERMOST)
        self._is_failure = False
        self._has_answer = self._has_left = False
        self._readers = 0
        self._ahead: deque[asyncio.Task[Message]] = deque()

    @property
    def has_got_a_failure(self) -> bool:
        return self._is_failure or bool(self._outermost and self._outermost.has_got_a_failure)

    async def visit(self, application: Callable[[], Awaitable[None]]) -> None:
        try:
            await application()
        except asyncio.CancelledError:
            await self.note_cancellation()
            raise
        except Exception:
            await self._note_silence()
            raise
        else:
            if self._is_http:
                await self._note_silence()
        finally:
            self._stop_reading()

    async def note_cancellation(self) -> None:
        """A timeout cancels the application, and answers in its place. So do some servers when the caller leaves."""
        if self._is_http and self._is_watched and not self._has_answer:
            await outlast(looking := asyncio.create_task(self._note_silence()))
            looking.result()
            self._stop_reading()

    def _stop_reading(self) -> None:
        for task in self._ahead:
            if not task.cancel() and not task.cancelled():
                task.exception()

    async def _note_silence(self) -> None:
        """The server answers 500 for an application that has not answered."""
        if self._is_watched and not self._has_answer:
            self._is_failure = await self._is_there()

    async def _send_and_note(self, message: Message) -> None:
        if message["type"] not in STARTS or self._has_answer:
            return await self._send(message)
        self._has_answer = True
        # Once the answer is complete, servers tell of a disconnect even if the caller is still there.
        is_failure = status_of(message) >= 500 and await self._is_there()
        await self._send(message)
        self._is_failure = is_failure

    async def _next_message(self) -> Message:
        if not self._ahead:
            return await self._read()
        task = self._ahead.popleft()
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            self._ahead.appendleft(task)
            raise

    async def _read(self) -> Message:
        self._readers += 1
        try:
            message = await self._receive()
        finally:
            self._readers -= 1
        self._has_left |= message["type"] in DISCONNECTS
        return message

    async def _is_there(self) -> bool:
        """Only `receive` tells of a disconnect, and most handlers never ask. They still get what is read here."""
        for _ in range(AHEAD_MAX):
            if self._has_left or self._readers:
                break
            self._ahead.append(task := asyncio.create_task(self._read()))
            for _ in range(TURNS):
                if not task.done():
                    await asyncio.sleep(0)
            if not task.done():
                await asyncio.wait([task], timeout=PATIENCE)
            if not task.done() or task.cancelled() or task.exception():
                break
        return not self._has_left


class _Outermost:
    def __init__(self, app: App) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or OUTERMOST in scope:
            return await self.app(scope, receive, send)
        scope[OUTERMOST] = caller = Caller(scope, receive, send, is_watched=True)
        await caller.visit(lambda: self.app(scope, caller.receive, caller.send))


def watch_from_outside(scope: Scope) -> None:
    """Puts a `Caller` around a Starlette application, for its later requests.

    When a `BaseHTTPMiddleware` has answered in the application's place, as for a timeout, it lets the application
    run on, and tells it that the caller has left. Only from outside can that be told from a caller that has.
    """
    stack = getattr(app := scope.get("app"), "middleware_stack", None)
    if app and stack and not getattr(app, "quorate_is_watched", False):
        app.middleware_stack, app.quorate_is_watched = _Outermost(stack), True
