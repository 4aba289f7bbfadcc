"""What a proxy may answer, and when a connection is used again."""

import asyncio
import json
import socket
import socketserver
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import parse_headers
from threading import Thread

import pytest
from processes import eventually
from quorate import AsyncClient, Client, Decision
from servers import NODE_APPS
from support import Connect

BODY = b'{"allowed":true}'
OK = b"HTTP/1.1 200 OK\r\n"
WHOLE = OK + b"content-length: 16\r\n\r\n" + BODY
DENIAL = b'HTTP/1.1 429 No\r\ncontent-length: 17\r\n\r\n{"allowed":false}'
#: An answer after which the connection closes, and whether it is a decision.
ANSWERS = {
    "whole": (WHOLE, True),
    "chunked": (OK + b'transfer-encoding: chunked\r\n\r\n2\r\n{"\r\ne\r\nallowed":true}\r\n0\r\n\r\n', True),
    "until the close": (OK + b"\r\n" + BODY, True),
    "after early hints": (b"HTTP/1.1 103 Early Hints\r\nratelimit: early\r\n\r\n" + WHOLE, True),
    "long": (OK + b"content-length: 100016\r\n\r\n" + b" " * 100_000 + BODY, True),
    "cut in the body": (OK + b"content-length: 17\r\n\r\n" + BODY, False),
    "cut in the head": (OK, False),
    "nothing": (b"", False),
    "no HTTP": (b"-ERR unknown command\r\n", False),
}


class Proxy(socketserver.ThreadingTCPServer):
    """Gives `answers` in turn, and repeats the last. `None` is an admission that comes with the next request."""

    daemon_threads = True

    def __init__(self, answers: list[bytes | None], closes: bool) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.answers, self.closes = answers, closes
        self.connections: list[socket.socket] = []
        self.requests = 0


class _Handler(socketserver.StreamRequestHandler):
    server: Proxy

    def handle(self) -> None:
        proxy, late = self.server, b""
        proxy.connections.append(self.connection)
        with suppress(OSError):
            while self.rfile.readline():
                self.rfile.read(int(parse_headers(self.rfile)["content-length"]))
                answer = proxy.answers[min(proxy.requests, len(proxy.answers) - 1)]
                proxy.requests += 1
                if answer is None:
                    late = WHOLE
                    continue
                self.wfile.write(late or answer)
                if proxy.closes:
                    return


@contextmanager
def answering(*answers: bytes | None, closes: bool = False) -> Iterator[Proxy]:
    with Proxy(list(answers), closes) as proxy:
        Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()


@pytest.mark.parametrize("name", ANSWERS)
def test_only_a_whole_answer_decides(connect: Connect, name: str) -> None:
    answer, decides = ANSWERS[name]
    with answering(answer, closes=True) as proxy:
        decision = connect(proxy.url, timeout=60)()
    assert (decision.allowed, decision.decided, decision.headers) == (decides, decides, {})


def test_typescript_reads_them_alike_with_and_without_fetch() -> None:
    with ExitStack() as stack:
        urls = [stack.enter_context(answering(answer, closes=True)).url for answer, _ in ANSWERS.values()]
        found = json.loads(subprocess.check_output(["node", NODE_APPS / "answers.js", *urls], timeout=180))
    assert dict(zip(ANSWERS, found, strict=True)) == {name: [one[1]] * 2 for name, one in ANSWERS.items()}


def test_calls_share_a_connection_until_it_closes(connect: Connect) -> None:
    with answering(WHOLE) as proxy:
        check = connect(proxy.url, timeout=60)
        assert [check().allowed for _ in range(3)] == [True] * 3 and len(proxy.connections) == 1
        proxy.connections[0].shutdown(socket.SHUT_RDWR)
        assert check().allowed and len(proxy.connections) == 2


def test_a_late_answer_reaches_no_later_call(connect: Connect) -> None:
    with answering(None, DENIAL) as proxy:
        assert connect(proxy.url, timeout=4)().status == 429


def test_the_answer_to_a_cancelled_call_reaches_no_other() -> None:
    async def cancel_and_check(proxy: Proxy) -> Decision:
        async with AsyncClient(proxy.url, on_failure="closed", timeout=60) as client:
            first = asyncio.create_task(client.check("app", {"customer": "a"}))
            await asyncio.to_thread(eventually, lambda: proxy.requests)
            first.cancel()
            await asyncio.wait([first])
            return await client.check("app", {"customer": "b"})

    with answering(None, DENIAL) as proxy:
        assert asyncio.run(cancel_and_check(proxy)).status == 429


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_token_cannot_add_a_header(kind: type) -> None:
    with pytest.raises(ValueError, match="line break"):
        kind("http://127.0.0.1", on_failure="open", token="a\r\nhost: b")
