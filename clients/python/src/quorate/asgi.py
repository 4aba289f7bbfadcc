"""Middleware for FastAPI, Starlette and any other ASGI application on asyncio."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Any

from .aio import AsyncClient
from .asgi_address import client_ip
from .asgi_answers import problem, with_limits
from .asgi_caller import Caller, watch_from_outside
from .asgi_request import Request
from .asgi_types import STARTS, App, Headers, Message, Receive, Scope, Send, status_of
from .metering import AsyncMeteredCall, end_all, has_ended
from .protocol import Attributes, Costs, Decision, Id, Permit, QuorateError, why_denied
from .tasks import in_background

__all__ = [
    "App",
    "Denied",
    "Headers",
    "Message",
    "MeteringMiddleware",
    "QuorateMiddleware",
    "Receive",
    "Scope",
    "Send",
    "begin",
    "client_ip",
]

OnDenied = Callable[[Scope, Decision], App | Awaitable[App]]

REQUESTS = ("http", "websocket")
TRY_AGAIN_LATER = 1013
#: Where `begin` finds a request's metered calls.
CALLS = "quorate.calls"


class QuorateMiddleware:
    """Answers 429 or 503 in the application's place, and adds the limit headers to every answer.

    `attributes` gives a request's values, or `None` to let it pass uncounted, and may be async. Permits are held
    until the application returns. It finds the `Permit` in `request.state.quorate`. A WebSocket counts as one
    request, unless `websockets` is false.

    `on_denied` gives the answer to a denial, such as a Starlette `Response`, and may be async. `refund_failures`
    refunds a request whose caller gets a status of 500 or more, or the denial of a later limit.

    A request that you have settled is not refunded. Nor is one whose caller has hung up, since that may have caused the
    failure. If several middlewares limit a request, `X-RateLimit-*` describe the limit that denies, or else the one
    with the least left. When the server shuts down, it closes the client, which sends what it has kept.
    """

    def __init__(
        self,
        app: App,
        *,
        client: AsyncClient,
        domain: str,
        attributes: Callable[[Scope], Attributes | None | Awaitable[Attributes | None]],
        websockets: bool = True,
        on_denied: OnDenied | None = None,
        refund_failures: bool = False,
    ) -> None:
        self._app, self._client, self._domain, self._attributes = app, client, domain, attributes
        self._counted = REQUESTS if websockets else ("http",)
        self._on_denied = on_denied or problem
        self._refunds_failures = refund_failures

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._refunds_failures:
            watch_from_outside(scope)
        if scope["type"] not in REQUESTS:
            return await self._app(scope, receive, _closing(send, self._client))
        with Request.of(scope) as request:
            attributes = self._attributes(scope) if scope["type"] in self._counted else None
            if inspect.isawaitable(attributes):
                attributes = await attributes
            if attributes is None:
                return await self._app(scope, receive, _with_headers(send, request))
            holding = self._client.hold(self._domain, attributes)
            if self._refunds_failures:
                holding = self._refundable(holding, Caller(scope, receive, send, is_watched=True))
            async with holding as permit:
                request.decisions.append(permit.decision)
                send = _with_headers(send, request, permit.decision)
                if permit.decision.allowed:
                    request.show(scope, permit)
                    if not self._refunds_failures:
                        return await self._app(scope, receive, send)
                    caller = Caller(scope, receive, send, is_watched=True)
                    return await self._serve(scope, caller, request, permit.decision)
                request.is_denied = True
                if scope["type"] == "http" or (await receive())["type"] == "websocket.connect":
                    await _deny(scope, receive, send, permit.decision, self._on_denied)

    @asynccontextmanager
    async def _refundable(self, holding: AbstractAsyncContextManager[Permit], caller: Caller) -> AsyncIterator[Permit]:
        """A timeout may cancel the request before Quorate has answered."""
        pending = AsyncExitStack()
        asking = asyncio.create_task(pending.enter_async_context(holding))
        try:
            permit = await asyncio.shield(asking)
        except asyncio.CancelledError:
            await caller.note_cancellation()
            in_background(self._withdraw(pending, asking, refunds=caller.has_got_a_failure))
            raise
        async with pending:
            yield permit

    async def _withdraw(self, held: AsyncExitStack, asking: Awaitable[Permit], *, refunds: bool) -> None:
        async with held:
            if (decision := (await asking).decision).allowed and refunds:
                await self._client.refund(decision)

    async def _serve(self, scope: Scope, caller: Caller, request: Request, decision: Decision) -> None:
        try:
            await caller.visit(lambda: self._app(scope, caller.receive, caller.send))
        finally:
            if caller.has_got_a_failure or request.is_denied:
                # The client logs a refusal. After a conflict, the application's own settlement stands.
                with suppress(QuorateError):
                    await self._client.refund(decision)


class Denied(Exception):
    """`begin` raises it, and `MeteringMiddleware` answers it.

    A handler may catch it, read its `decision`, and begin another call. On a WebSocket that was accepted, the
    middleware closes the socket with the code 1013.
    """

    def __init__(self, decision: Decision) -> None:
        super().__init__(why_denied(decision))
        self.decision = decision


class MeteringMiddleware:
    """Ends the calls that handlers `begin`, once the application is done with their request and its stream.

    It answers their denials, and adds their limit headers. `on_denied` and `refund_failures` are as for
    `QuorateMiddleware`. When the server shuts down, it ends the calls that are still open.
    """

    def __init__(
        self, app: App, *, client: AsyncClient, on_denied: OnDenied | None = None, refund_failures: bool = False
    ) -> None:
        self._app, self._client = app, client
        self._on_denied = on_denied or problem
        self._refunds_failures = refund_failures

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._refunds_failures:
            watch_from_outside(scope)
        if scope["type"] not in REQUESTS:
            return await self._app(scope, receive, _closing(send, self._client))
        with Request.of(scope) as request:
            caller = Caller(scope, receive, _with_headers(send, request), is_watched=self._refunds_failures)
            scope[CALLS] = calls = _Calls(self._client, request, caller.send)
            try:
                await caller.visit(lambda: self._serve(scope, caller.receive, calls))
            finally:
                await calls.end(refunds=self._refunds_failures and (caller.has_got_a_failure or request.is_denied))

    async def _serve(self, scope: Scope, receive: Receive, calls: "_Calls") -> None:
        try:
            await self._app(scope, receive, calls.send_unless_denied)
        except Denied as denied:
            if calls.status == 101:
                return await calls.send({"type": "websocket.close", "code": TRY_AGAIN_LATER})
            if calls.status:
                raise
            calls.denial, calls.owes_denial = denied.decision, True
        if calls.denial and calls.owes_denial:
            calls.request.is_denied = True
            await _deny(scope, receive, calls.send, calls.denial, self._on_denied)


async def begin(
    request: Mapping[str, Any],
    domain: str,
    attributes: Attributes,
    *,
    costs: Costs,
    cost: int = 1,
    id: Id | None = None,
) -> AsyncMeteredCall:
    """Like `AsyncClient.begin`, for a call that ends with `request`: a scope, a Starlette `Request` or a `WebSocket`.

    It raises `Denied` unless the call is allowed.
    """
    calls: _Calls | None = request.get(CALLS)
    if calls is None:
        raise RuntimeError("nothing would end this call; add quorate.asgi.MeteringMiddleware to the application")
    asking = asyncio.create_task(calls.client.begin(domain, attributes, costs=costs, cost=cost, id=id))
    try:
        call = await asyncio.shield(asking)
    except asyncio.CancelledError:
        calls.abandon(asking)
        raise
    await calls.adopt(call)
    return call


class _Calls:
    """The metered calls of one request."""

    def __init__(self, client: AsyncClient, request: Request, send: Send) -> None:
        self.client, self.request, self._send = client, request, send
        #: Of the answer, or 0 before it begins.
        self.status = 0
        #: Of the last call. The handler may go on to one that is allowed, as for a cheaper model.
        self.denial: Decision | None = None
        #: Whether the middleware answers that denial, and not the application.
        self.owes_denial = False
        self._open: list[AsyncMeteredCall] = []
        self._admissions: list[Decision] = []
        #: Whether the request is refunded, once it has ended.
        self._refunds: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    async def adopt(self, call: AsyncMeteredCall) -> None:
        self.denial = None if call.decision.allowed else call.decision
        if self.denial:
            raise Denied(self.denial)
        if self._refunds.done():
            await call.refund()
            raise RuntimeError("the request has ended; use AsyncClient.begin for work that outlives it")
        # A WebSocket may make any number of calls.
        self._open = [*(one for one in self._open if not has_ended(one)), call]
        if not self.status:
            self._admissions.append(call.decision)

    def abandon(self, asking: Awaitable[AsyncMeteredCall]) -> None:
        """For a call whose handler was cancelled before Quorate had answered."""

        async def end() -> None:
            call = await asking
            await end_all([call], refunds=await asyncio.shield(self._refunds))

        in_background(end())

    async def end(self, *, refunds: bool) -> None:
        self._refunds.set_result(refunds)
        await end_all(self._open, refunds=refunds)

    async def send_unless_denied(self, message: Message) -> None:
        # A mounted application, or a handler for all exceptions, answers `Denied` with 500.
        if message["type"] in STARTS and not self.status and self.denial and status_of(message) == 500:
            self.owes_denial = True
        if not self.owes_denial:
            await self.send(message)

    async def send(self, message: Message) -> None:
        if message["type"] in STARTS and not self.status:
            self.status, decisions = status_of(message), self._admissions
            if self.denial and (self.owes_denial or self.status >= 400):
                self.request.is_denied, decisions = True, [self.denial]
            self.request.decisions += decisions
            for decision in decisions:
                message = with_limits(message, decision, self.request.decisions)
        await self._send(message)


def _closing(send: Send, client: AsyncClient) -> Send:
    """A server that a signal has stopped may end its process without the client's handler for the exit."""

    async def close_and_send(message: Message) -> None:
        if message["type"].startswith("lifespan.shutdown."):
            await client.close()
        await send(message)

    return close_and_send


def _with_headers(send: Send, request: Request, decision: Decision | None = None) -> Send:
    async def send_with_headers(message: Message) -> None:
        if message["type"] in STARTS:
            request.share_state()
            message = with_limits(message, decision, request.decisions) if decision else message
        await send(message)

    return send_with_headers


async def _deny(scope: Scope, receive: Receive, send: Send, decision: Decision, on_denied: OnDenied) -> None:
    if scope["type"] == "websocket" and "websocket.http.response" not in (scope.get("extensions") or ()):
        return await send({"type": "websocket.close", "code": TRY_AGAIN_LATER})
    answer = on_denied(scope, decision)
    if inspect.isawaitable(answer):
        answer = await answer
    await answer(scope, receive, send)
