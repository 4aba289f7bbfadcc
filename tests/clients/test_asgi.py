"""The ASGI middleware under Starlette's `TestClient`, which has an event loop for every request."""

import asyncio
import gc
from typing import Any

import pytest
from fastapi import FastAPI, Request, Response, WebSocket
from fastapi.responses import PlainTextResponse, RedirectResponse
from processes import eventually
from quorate import AsyncClient
from quorate.asgi import Denied, MeteringMiddleware, QuorateMiddleware, Receive, Scope, Send, begin
from starlette.testclient import TestClient, WebSocketDenialResponse
from support import Regions

TOO_MANY = 10**9


def caller(url: str, customer: str, **more: bool) -> TestClient:
    app, client = FastAPI(), AsyncClient(url, on_failure="closed")
    values = {"customer": customer}
    app.add_middleware(QuorateMiddleware, client=client, domain="slots", attributes=lambda _: values, **more)
    app.get("/")(lambda: "hello")

    @app.websocket("/")
    async def listen(socket: WebSocket) -> None:
        await socket.accept()
        await socket.receive()

    return TestClient(app)


def test_every_loop_gets_connections_and_closes_them(
    regions: Regions, customer: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = caller(regions.urls[0], customer)
    assert [app.get("/").status_code for _ in range(4)] == [200] * 4
    del app
    gc.collect()
    assert "Unclosed" not in caplog.text


def test_websockets_count_by_default(regions: Regions, customer: str) -> None:
    with caller(regions.urls[0], customer, websockets=False).websocket_connect("/"):
        assert regions.has_permit(customer)
    app = caller(regions.urls[0], customer)
    with app.websocket_connect("/") as first:
        assert b"ratelimit" in dict(first.extra_headers)
        with pytest.raises(WebSocketDenialResponse) as denial, app.websocket_connect("/"):
            pass
        assert denial.value.status_code == 429 and "retry-after" in denial.value.headers
        assert denial.value.json()["detail"] == "a limit is used up"
    eventually(lambda: regions.has_permit(customer))


@pytest.mark.parametrize(("has_begun", "error"), [(True, OSError), (False, asyncio.CancelledError)])
def test_a_caller_that_leaves_gets_no_refund(
    regions: Regions, customer: str, has_begun: bool, error: type[BaseException]
) -> None:
    async def application(_: Scope, __: Receive, send: Send) -> None:
        if has_begun:
            await send({"type": "http.response.start", "status": 200})
        raise error

    client, messages = AsyncClient(regions.urls[0], on_failure="closed"), asyncio.Queue()
    messages.put_nowait({"type": "http.disconnect"})
    app = QuorateMiddleware(
        application, client=client, domain="sold", attributes=lambda _: {"customer": customer}, refund_failures=True
    )
    with pytest.raises(error):
        asyncio.run(app({"type": "http"}, messages.get, messages.put))
    assert regions.sold(customer) == [1, 1]


def chat(url: str, customer: str, **options: Any) -> FastAPI:
    """Has a handler for all exceptions, a mounted part, a cheaper model to fall back on, and a WebSocket."""
    app, part = FastAPI(), FastAPI()
    app.add_middleware(MeteringMiddleware, client=AsyncClient(url, on_failure="closed"), **options)
    app.add_exception_handler(Exception, lambda *_: PlainTextResponse("sorry", 500))
    app.mount("/part", part)

    @app.get("/")
    @part.get("/")
    async def complete(request: Request, tokens: int, falls_back: bool = False, own: int = 0) -> Response:
        try:
            call = await begin(request, "chat", {"customer": customer}, costs={"tokens": tokens})
        except Denied:
            if own:
                return PlainTextResponse("pay", own)
            if not falls_back:
                raise
            call = await begin(request, "chat", {"customer": customer}, costs={"tokens": 9})
        call.add({"tokens": 5})
        return PlainTextResponse("hello")

    @app.websocket("/")
    async def talk(socket: WebSocket, tokens: int) -> None:
        call = await begin(socket, "chat", {"customer": customer}, costs={"tokens": tokens})
        await socket.accept()
        async for text in socket.iter_text():
            call.add({"tokens": 5})
            await call.end()
            call = await begin(socket, "chat", {"customer": customer}, costs={"tokens": int(text)})
            await socket.send_text("hello")

    return app


@pytest.mark.parametrize("path", ["/", "/part/"])
def test_a_denied_call_is_answered(regions: Regions, customer: str, path: str) -> None:
    query = {"tokens": TOO_MANY}
    denial = TestClient(chat(regions.urls[0], customer)).get(path, params=query)
    assert (denial.status_code, denial.json()["detail"]) == (429, "a limit is used up")
    assert '"sent"' in denial.headers["ratelimit"]
    app = chat(regions.urls[0], customer, on_denied=lambda *_: RedirectResponse("/upgrade"))
    assert TestClient(app, follow_redirects=False).get(path, params=query).headers["location"] == "/upgrade"


def test_an_earlier_limit_is_refunded_unless_a_denied_call_has_a_fallback(regions: Regions, customer: str) -> None:
    app, options = chat(regions.urls[0], customer), {"attributes": lambda _: {"customer": customer}}
    client = AsyncClient(regions.urls[0], on_failure="closed")
    app.add_middleware(QuorateMiddleware, client=client, domain="sold", refund_failures=True, **options)
    ways = [{}, {"own": 402}, {"own": 200}, {"falls_back": True}]
    answers = [TestClient(app).get("/", params={"tokens": TOO_MANY, **way}) for way in ways]
    assert [answer.status_code for answer in answers] == [429, 402, 200, 200]
    assert (regions.sold(customer), regions.chats(customer)) == ([2, 2], (1, 5, 0))


def test_a_websocket_makes_many_calls(regions: Regions, customer: str) -> None:
    app = TestClient(chat(regions.urls[0], customer))
    with pytest.raises(WebSocketDenialResponse) as denial, app.websocket_connect(f"/?tokens={TOO_MANY}"):
        pass
    assert denial.value.status_code == 429
    with app.websocket_connect("/?tokens=100") as socket:
        socket.send_text("100")
        assert socket.receive_text() == "hello" and regions.chats(customer) == (2, 105, 1)
    eventually(lambda: regions.chats(customer) == (2, 5, 0))
    with app.websocket_connect("/?tokens=100") as socket:
        socket.send_text(str(TOO_MANY))
        assert socket.receive()["code"] == 1013
    assert regions.chats(customer) == (3, 10, 0)


def test_a_call_needs_its_middleware(regions: Regions, customer: str) -> None:
    with pytest.raises(RuntimeError, match="MeteringMiddleware"):
        asyncio.run(begin({"type": "http"}, "chat", {"customer": customer}, costs={"tokens": 9}))


def test_a_failure_leaves_the_body_to_its_handler(regions: Regions, customer: str) -> None:
    async def echo(_: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 500})
        await send({"type": "http.response.body", "body": (await receive())["body"]})

    options = {"domain": "sold", "attributes": lambda _: {"customer": customer}, "refund_failures": True}
    app = QuorateMiddleware(echo, client=AsyncClient(regions.urls[0], on_failure="closed"), **options)
    assert TestClient(app).post("/", content="whole").text == "whole" and regions.sold(customer) == [0, 0]


def test_outer_middleware_sees_what_the_handler_has_stored(regions: Regions, customer: str) -> None:
    app, client = FastAPI(), AsyncClient(regions.urls[0], on_failure="closed")
    app.add_middleware(QuorateMiddleware, client=client, domain="sold", attributes=lambda _: {"customer": customer})

    @app.get("/")
    def store(request: Request) -> None:
        request.state.inner = request.state.outer + 1

    @app.middleware("http")
    async def around(request: Request, call_next: Any) -> Response:
        request.state.outer = 1
        await call_next(request)
        return PlainTextResponse(f"{request.state.inner} {request.state.quorate.decision.status}")

    assert TestClient(app).get("/").text == "2 200"


def test_a_limit_with_an_unknown_rest_is_not_the_tightest(regions: Regions, customer: str) -> None:
    app, regions.links[0].hides = PlainTextResponse("hello"), b"x-ratelimit-remaining"
    for url, domain in (regions.links[0].url, "inner"), (regions.urls[0], "outer"):
        client = AsyncClient(url, on_failure="closed")
        app = QuorateMiddleware(app, client=client, domain=domain, attributes=lambda _: {"customer": customer})
    headers = TestClient(app).get("/").headers
    assert (headers["x-ratelimit-limit"], headers["x-ratelimit-remaining"]) == ("300", "99")
