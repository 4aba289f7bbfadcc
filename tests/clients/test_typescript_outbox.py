"""What the TypeScript client does with what it keeps: in simulated time, when its process ends, and on Workers."""

import re
import socket
import subprocess
from threading import Thread

import pytest
from processes import HTTP, eventually
from servers import NODE_APPS, calling, read_until, serving
from support import Link, Regions


class LateLink(Link):
    """Refuses connections until it is opened."""

    def server_activate(self) -> None:
        pass

    def serve_forever(self, poll_interval: float = 0.5) -> None:
        pass

    def open(self) -> None:
        super().server_activate()
        Thread(target=super().serve_forever, daemon=True).start()


@pytest.fixture
def late(regions: Regions) -> LateLink:
    return LateLink(regions.urls[0])


def leaving(url: str, customer: str, way: str) -> subprocess.Popen[str]:
    program = ["node", NODE_APPS / "leaving.js", url, customer, way]
    return subprocess.Popen(program, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_outages_in_simulated_time() -> None:
    subprocess.run(["node", "--test", NODE_APPS / "outbox.test.js"], check=True, timeout=600)


def test_a_process_that_ends_by_itself_tries_first(regions: Regions, late: LateLink, customer: str) -> None:
    with leaving(late.url, customer, "end") as node:
        assert node.stdout.readline() == "ending\n"
        late.open()
        warnings = node.communicate(timeout=60)[1]
    assert "has not confirmed" not in warnings and regions.chats(customer) == (2, 308, 0)


@pytest.mark.parametrize("way", ["end", "exit"])
def test_a_process_leaves_what_a_person_can_send(regions: Regions, late: LateLink, customer: str, way: str) -> None:
    with leaving(late.url, customer, way) as node:
        warnings = node.communicate(timeout=60)[1]
    assert node.returncode == 0
    late.open()
    requests = re.findall(r"Quorate has not confirmed .* To send it by hand: POST (\S+) (.*)", warnings)
    for url, body in requests * 2:
        HTTP.post(url, content=body).raise_for_status()
    assert regions.chats(customer) == (2, 308, 0)


def test_a_worker_settles_after_its_answer(regions: Regions, customer: str) -> None:
    link = regions.links[0]
    with serving("workerd", "chat_worker", QUORATE_URL=link.url) as app:
        with calling(f"{app}/plain/chat?customer={customer}") as caller:
            read_until(caller, b"more", 3)
            link.is_down = True
        # The rounds outlast the five seconds in which a call waits for late costs.
        eventually(lambda: link.calls > 1 + 6 * 6, 60)
        link.is_down = False
        sent = HTTP.get(f"{app}/sent", params={"customer": customer}).json()
        eventually(lambda: regions.chats(customer) == (1, sent, 0))


def test_a_connection_that_is_never_made_leaves_no_doubt() -> None:
    """A listener that never answers the TLS handshake stands for a host that is gone."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        program = ["node", NODE_APPS / "unconnected.js", f"https://127.0.0.1:{silent.getsockname()[1]}"]
        warning = subprocess.check_output(program, text=True, timeout=60)
    assert "has not confirmed" in warning and "may have been charged" not in warning
