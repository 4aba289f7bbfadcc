"""The example, behind a count of what the tokens cost that it hands to the server. `GET /sent` shows that count."""

from collections import Counter

import app as example
from example_prices import micros_of
from fastapi.responses import JSONResponse
from quorate.asgi import Message, Receive, Scope, Send

#: By the header `x-account`.
micros = Counter[str]()
#: By organisation.
open_requests = Counter[str]()


async def app(scope: Scope, receive: Receive, send: Send) -> None:
    if scope.get("path") == "/sent":
        return await JSONResponse({"micros": micros, "open": open_requests})(scope, receive, send)
    if scope.get("path") != "/v1/chat":
        return await example.app(scope, receive, send)
    account = dict(scope["headers"])[b"x-account"].decode()
    (name, model), sent = account.split("/"), bytearray()

    async def count_and_send(message: Message) -> None:
        before = micros_of(model, sent)
        sent.extend(message.get("body", b""))
        micros[account] += micros_of(model, sent) - before
        await send(message)

    open_requests[name] += 1
    try:
        await example.app(scope, receive, count_and_send)
    finally:
        open_requests[name] -= 1
