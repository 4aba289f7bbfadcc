"""The caller's TLS context alone says which servers the Python clients trust."""

import ssl
import subprocess
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest
from support import HERE, Connect


class Admits(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        if self.connection.selected_alpn_protocol() != "h2":
            self.wfile.write(b'HTTP/1.0 200 OK\r\ncontent-length: 16\r\n\r\n{"allowed":true}')


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("keys")
    subprocess.run([HERE.parents[1] / "deploy/certificates.sh", folder, "a:localhost"], check=True)
    return folder / "a"


@pytest.fixture(scope="module")
def port(keys: Path) -> Iterator[int]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(keys / "region.crt", keys / "region.key")
    context.set_alpn_protocols(["h2", "http/1.1"])
    with ThreadingHTTPServer(("127.0.0.1", 0), Admits) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.mark.parametrize(
    ("host", "knows_authority", "checks_name", "mode", "is_trusted"),
    [
        ("localhost", True, True, ssl.CERT_REQUIRED, True),
        ("127.0.0.1", True, True, ssl.CERT_REQUIRED, False),
        ("127.0.0.1", True, False, ssl.CERT_REQUIRED, True),
        ("127.0.0.1", True, False, ssl.CERT_OPTIONAL, True),
        ("127.0.0.1", False, False, ssl.CERT_REQUIRED, False),
        ("127.0.0.1", False, False, ssl.CERT_NONE, True),
    ],
)
def test_the_context_decides(
    connect: Connect,
    keys: Path,
    port: int,
    host: str,
    knows_authority: bool,
    checks_name: bool,
    mode: ssl.VerifyMode,
    is_trusted: bool,
) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if knows_authority:
        tls.load_verify_locations(keys / "ca.crt")
    tls.check_hostname, tls.verify_mode = checks_name, mode
    assert connect(f"https://{host}:{port}", tls=tls)().decided == is_trusted
    assert (tls.check_hostname, tls.verify_mode) == (checks_name, mode)


def test_a_context_that_offered_http_2_works(connect: Connect, keys: Path, port: int) -> None:
    tls = ssl.create_default_context(cafile=keys / "ca.crt")
    tls.set_alpn_protocols(["h2", "http/1.1"])
    assert connect(f"https://localhost:{port}", tls=tls)().decided
