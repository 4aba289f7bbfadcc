"""A handler that takes too long, behind each kind of timeout. A path is `/TIMEOUT/MIDDLEWARE/chat`."""

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import anyio
from fastapi import FastAPI, Request, Response
from quorate import AsyncClient, asgi
from quorate.asgi import App, Receive, Scope, Send

OPTIONS: dict[str, Any] = {
    "client": AsyncClient(os.environ["QUORATE_URL"], on_failure="closed", timeout=30),
    "refund_failures": True,
}
SECONDS = 1


def cancelling(app: App, limit: Callable[[float], Any]) -> App:
    async def in_time(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            async with limit(SECONDS):
                await app(scope, receive, send)
        except TimeoutError:
            await Response(status_code=504)(scope, receive, send)

    return in_time


@asynccontextmanager
async def of_anyio(seconds: float) -> AsyncIterator[None]:
    with anyio.fail_after(seconds):
        yield


async def abandoning(request: Request, call_next: Any) -> Response:
    try:
        return await asyncio.wait_for(call_next(request), SECONDS)
    except TimeoutError:
        return Response(status_code=504)


def values(scope: Scope) -> dict[str, str] | None:
    return dict(Request(scope).query_params) or None


async def chat(request: Request) -> None:
    if "/metered/" in request.url.path:
        (await asgi.begin(request, "chat", request.query_params, costs={"tokens": 4000})).add({"tokens": 1})
    await asyncio.sleep(2 * SECONDS)


app = FastAPI()
for timeout, middleware in itertools.product(["asyncio", "anyio", "http"], ["limit", "metered"]):
    app.mount(f"/{timeout}/{middleware}", part := FastAPI())
    part.get("/chat")(chat)
    if middleware == "limit":
        part.add_middleware(asgi.QuorateMiddleware, domain="chat", attributes=values, **OPTIONS)
    else:
        part.add_middleware(asgi.MeteringMiddleware, **OPTIONS)
    if timeout == "http":
        part.middleware("http")(abandoning)
    else:
        part.add_middleware(cancelling, asyncio.timeout if timeout == "asyncio" else of_anyio)
