"""The ASGI middleware under Starlette's `TestClient`, which has an event loop for every request."""

import asyncio
import gc

import pytest
from fastapi import FastAPI, WebSocket
from processes import eventually
from quorate import AsyncClient
from quorate.asgi import QuorateMiddleware, Receive, Scope, Send
from starlette.testclient import TestClient, WebSocketDenialResponse
from support import Regions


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


def test_websockets_count_on_request(regions: Regions, customer: str) -> None:
    with caller(regions.urls[0], customer).websocket_connect("/"):
        assert regions.has_permit(customer)
    app = caller(regions.urls[0], customer, websockets=True)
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
    app = QuorateMiddleware(
        application, client=client, domain="sold", attributes=lambda _: {"customer": customer}, refund_failures=True
    )
    with pytest.raises(error):
        asyncio.run(app({"type": "http"}, messages.get, messages.put))
    assert regions.sold(customer) == [1, 1]
