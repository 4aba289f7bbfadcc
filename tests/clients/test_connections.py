"""TLS, credentials and the lives of connections, in the Python clients."""

import asyncio
import math
import os
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from quorate import AsyncClient, Client, Decision
from support import HERE, Connect, Regions


class Echo(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        seen = f"{self.path} {self.headers['authorization']}"
        self.wfile.write(
            f'HTTP/1.0 200 OK\r\nRateLimit: {seen}\r\ncontent-length: 16\r\n\r\n{{"allowed":true}}'.encode()
        )


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_tls_credentials_and_a_path_reach_a_proxy(kind: type, regions: Regions, tmp_path: Path) -> None:
    def check(url: str | list[str], **options: Any) -> Decision:
        decision = kind(url, on_failure="closed", **options).check("crowd", {"customer": "a"})
        return decision if kind is Client else asyncio.run(decision)

    subprocess.run([HERE.parents[1] / "deploy/certificates.sh", tmp_path, "a:127.0.0.1"], check=True)
    ours, theirs = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    for context in (ours, theirs):
        context.load_verify_locations(tmp_path / "a/ca.crt")
        context.load_cert_chain(tmp_path / "a/region.crt", tmp_path / "a/region.key")
        context.verify_mode = ssl.CERT_REQUIRED
    proxy = ThreadingHTTPServer(("127.0.0.1", 0), Echo)
    proxy.socket, host = theirs.wrap_socket(proxy.socket, server_side=True), f"127.0.0.1:{proxy.server_port}"
    Thread(target=proxy.serve_forever, daemon=True).start()

    assert check(f"https://{host}/q/", tls=ours, token="t").headers == {"ratelimit": "/q/v1/check Bearer t"}
    login = check(f"https://a:b@{host}", tls=ours)
    assert (login.headers, login.url) == ({"ratelimit": "/v1/check Basic YTpi"}, f"https://{host}")
    assert check([f"https://{host}", regions.urls[1]]).url == regions.urls[1], "its authority is unknown"


def test_a_forked_worker_gets_its_own_answers(regions: Regions, customer: str) -> None:
    client = Client(regions.urls[0], on_failure="closed")

    def only(domain: str) -> bool:
        checks = (client.check(domain, {"customer": customer}, cost=0) for _ in range(100))
        return all(check.decided and check.limits[0]["policy"] == domain for check in checks)

    assert only("crowd")
    if (child := os.fork()) == 0:
        os._exit(0 if only("metered") else 1)
    assert only("crowd") and os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize(
    "run",
    [
        "del client; asyncio.run(check)",
        "loop.run_until_complete(check)",
        "loop.run_until_complete(check); loop.close()",
    ],
)
def test_a_program_that_never_closes_its_client_ends_in_silence(regions: Regions, run: str) -> None:
    program = f"""import asyncio, quorate
loop, client = asyncio.new_event_loop(), quorate.AsyncClient("{regions.urls[0]}", on_failure="closed")
check = client.check("crowd", {{"customer": "a"}})
{run}"""
    assert subprocess.check_output([sys.executable, "-c", program], stderr=subprocess.STDOUT, timeout=60) == b""


class Repeats(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.wfile.write(
            b'HTTP/1.0 200 OK\r\nRateLimit: a\r\nratelimit: b\r\ncontent-length: 16\r\n\r\n{"allowed":true}'
        )


def test_a_proxy_s_limit_header_is_added_to_ours(connect: Connect) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), Repeats) as proxy:
        Thread(target=proxy.handle_request, daemon=True).start()
        assert connect(f"http://127.0.0.1:{proxy.server_port}")().headers == {"ratelimit": "a, b"}


def test_an_async_call_may_take_for_ever(regions: Regions) -> None:
    client = AsyncClient(regions.urls[0], on_failure="closed", timeout=math.inf)
    assert asyncio.run(client.check("crowd", {"customer": "a"})).decided
