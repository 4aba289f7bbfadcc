"""The first part of a path names the domain."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping

from fastapi import FastAPI, Request
from fastapi.responses import PlainTextResponse, RedirectResponse, StreamingResponse
from quorate import AsyncClient, Decision
from quorate.asgi import QuorateMiddleware, Scope

app = FastAPI()
client = AsyncClient(os.environ["QUORATE_URL"], on_failure="open")

for domain in ("app", "slots", "explained"):

    def attributes(scope: Scope, start: str = f"/{domain}/") -> Mapping[str, str] | None:
        customer = Request(scope).headers.get("x-customer", "")
        return (
            {"customer": customer * 2000 if "huge" in scope["path"] else customer} if start in scope["path"] else None
        )

    app.add_middleware(QuorateMiddleware, client=client, domain=domain, attributes=attributes)


async def later(scope: Scope) -> Mapping[str, str | int | None] | None:
    customer = Request(scope).headers.get("x-customer")
    return {"customer": customer, "plan": None, "tier": 2} if "/crowd/" in scope["path"] else None


roaming = AsyncClient([os.environ["DEAD_URL"], os.environ["QUORATE_URL"]], on_failure="closed", timeout=30)
app.add_middleware(QuorateMiddleware, client=roaming, domain="crowd", attributes=later)


def under(start: str) -> Callable[[Scope], Mapping[str, str] | None]:
    return lambda scope: {"customer": Request(scope).headers["x-customer"]} if scope["path"].startswith(start) else None


async def upsell(scope: Scope, decision: Decision) -> PlainTextResponse:
    return PlainTextResponse(f"{scope['method']} needs more {decision.limits[0]['policy']}", 402, decision.headers)


app.add_middleware(QuorateMiddleware, client=client, domain="app", attributes=under("/hooked/"), on_denied=upsell)
app.add_middleware(QuorateMiddleware, client=client, domain="sold", attributes=under("/sold/"), refund_failures=True)
for domain in ("inner", "outer"):
    app.add_middleware(QuorateMiddleware, client=client, domain=domain, attributes=under("/twice/"))
for start, refunds in ("/stacked/", True), ("/stacked-plainly/", False):
    for domain in "three", "sold":
        options = {"domain": domain, "attributes": under(start), "refund_failures": refunds}
        app.add_middleware(QuorateMiddleware, client=client, **options)
direct = AsyncClient(os.environ["DIRECT_URL"], on_failure="closed")
app.add_middleware(QuorateMiddleware, client=client, domain="three", attributes=under("/apart/"))
app.add_middleware(QuorateMiddleware, client=direct, domain="outer", attributes=under("/apart/"))


async def endless() -> AsyncIterator[str]:
    while True:
        yield "more\n"
        await asyncio.sleep(0.1)


@app.get("/{domain}/redirect")
def redirect() -> RedirectResponse:
    return RedirectResponse("/")


@app.get("/{domain}/stream")
def stream() -> StreamingResponse:
    return StreamingResponse(endless())


@app.get("/sold/answers")
async def answers(request: Request, status: int, ms: int = 0, settles: bool = False) -> PlainTextResponse:
    await asyncio.sleep(ms / 1000)
    if settles:
        await client.settle(request.state.quorate.decision, {"words": 1})
    return PlainTextResponse("as asked", status)


@app.get("/sold/fails-late")
def fails_late() -> StreamingResponse:
    async def stream() -> AsyncIterator[str]:
        try:
            async for line in endless():
                yield line
        finally:
            raise RuntimeError("on purpose")

    return StreamingResponse(stream())


@app.post("/sold/upload")
async def upload(request: Request) -> int:
    return len(await request.body())


@app.get("/{domain}/fails")
def fails() -> None:
    raise RuntimeError("on purpose")


@app.get("/{path:path}")
def hello(path: str) -> str:
    return "hello"
