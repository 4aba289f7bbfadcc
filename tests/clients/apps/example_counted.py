"""The example, behind a count of the tokens that it hands to the server. `GET /sent` shows that count."""

import json
from collections import Counter

import app as example
from fastapi.responses import JSONResponse
from quorate.asgi import Message, Receive, Scope, Send

#: By the header `x-account`.
tokens = Counter[str]()
requests = Counter[str]()


async def app(scope: Scope, receive: Receive, send: Send) -> None:
    if scope.get("path") == "/sent":
        return await JSONResponse({"tokens": tokens, "open": requests["open"]})(scope, receive, send)
    if scope.get("path") != "/v1/chat":
        return await example.app(scope, receive, send)
    account = dict(scope["headers"])[b"x-account"].decode()

    async def count_and_send(message: Message) -> None:
        if (body := message.get("body", b"")).startswith(b"data: "):
            tokens[account] += json.loads(body.removeprefix(b"data: ")).get("tokens", 0)
        await send(message)

    requests["open"] += 1
    try:
        await example.app(scope, receive, count_and_send)
    finally:
        requests["open"] -= 1
