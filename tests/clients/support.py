"""Three regions, and a link that loses answers."""

import json
import socket
import socketserver
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Any

import httpx
from processes import HTTP
from quorate import Decision

HERE = Path(__file__).parent
#: Bound and not listening, so it refuses connections and stays ours.
_DEAD = socket.socket()
_DEAD.bind(("127.0.0.1", 0))
DEAD_URL = f"http://127.0.0.1:{_DEAD.getsockname()[1]}"
#: Makes a client of a URL and options, and gives its check.
Connect = Callable[..., Callable[[], Decision]]


def crowd(call: Callable[[int], int], count: int) -> int:
    """The sum of `count` calls, a hundred at once."""
    with ThreadPoolExecutor(100) as threads:
        return sum(threads.map(call, range(count)))


class Link(socketserver.ThreadingTCPServer):
    """Passes calls on to a region, and counts them, also within batches.

    It closes the connection in place of the next `losses` answers. While it `is_down`, calls do not reach the region.
    The answers lack the header that it `hides`.
    """

    daemon_threads = True
    request_queue_size = 512

    def __init__(self, region: str) -> None:
        super().__init__(("127.0.0.1", 0), _Relay)
        self.target = ("127.0.0.1", httpx.URL(region).port)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.calls = self.batches = 0
        self.answered_at = 0.0
        self.losses = 0
        self.delay = 0.0
        self.is_down = False
        self.hides = b""
        Thread(target=self.serve_forever, daemon=True).start()


class _Relay(socketserver.BaseRequestHandler):
    server: Link

    def handle(self) -> None:
        with suppress(OSError), socket.create_connection(self.server.target) as region:
            Thread(target=self.forward, args=(region,), daemon=True).start()
            while answer := region.recv(65536):
                time.sleep(self.server.delay)
                if self.server.losses:
                    self.server.losses -= 1
                    break
                self.server.answered_at = time.monotonic()
                hidden = self.server.hides
                self.request.sendall(answer.replace(b"\n" + hidden + b":", b"\nhidden:") if hidden else answer)
            self.request.shutdown(socket.SHUT_RDWR)

    def forward(self, region: socket.socket) -> None:
        batch = b""
        with suppress(OSError):
            while call := self.request.recv(65536):
                if call.startswith(b"POST "):
                    self.server.calls += 1
                if batch or b"stall_ms=" in call.partition(b"\r\n")[0]:
                    batch = self.count_once_whole(batch + call)
                if self.server.is_down:
                    break
                region.sendall(call)
            region.shutdown(socket.SHUT_WR)

    def count_once_whole(self, batch: bytes) -> bytes:
        """Gives it back if more is to come. Its first call is counted already."""
        try:
            (items,) = json.loads(batch.partition(b"\r\n\r\n")[2]).values()
        except ValueError:
            return batch
        self.server.calls += len(items) - 1
        self.server.batches += 1
        return b""


class Regions:
    """The three regions of `quorate dev`, each also behind a link."""

    def __init__(self, base_port: int) -> None:
        self.urls = [f"http://127.0.0.1:{base_port + 10 * index}" for index in range(3)]
        self.admins = [f"http://127.0.0.1:{base_port + 10 * index + 3}" for index in range(3)]
        self.links = [Link(url) for url in self.urls]

    def used(self, policy: str, customer: str) -> int:
        rows = HTTP.get(f"{self.admins[0]}/v1/usage", params={"policy": policy, "customer": customer}).json()
        return sum(row["used"] for row in rows["usage"])

    def check(self, domain: str, customer: str, cost: int) -> dict[str, Any]:
        body = {"domain": domain, "attributes": {"customer": customer}, "cost": cost}
        return HTTP.post(f"{self.urls[0]}/v1/check", json=body).json()

    def paused_for(self, domain: str, attributes: dict[str, str], region: int = 0) -> float:
        """The seconds that are left of a pause, or 0. If there is none, it charges a request."""
        answer = HTTP.post(f"{self.urls[region]}/v1/check", json={"domain": domain, "attributes": attributes}).json()
        return max((one["retry_after_ms"] / 1000 for one in answer["limits"] if one["reason"] == "paused"), default=0)

    def sold(self, customer: str) -> list[int]:
        """What is used of a policy without a named cost, and of one with it."""
        return [limit["used"] for limit in self.check("sold", customer, 0)["limits"] if "used" in limit]

    def chats(self, customer: str) -> tuple[int, int, int]:
        """The requests and the tokens that are billed, and the permits that are held."""
        requests, tokens, permits = self.check("chat", customer, 0)["limits"]
        free = self.check("chat", "nobody", 0)["limits"][2]["remaining"]
        return requests["used"], tokens["used"], free - permits["remaining"]

    def seats_taken(self, customer: str, region: int = 0) -> int:
        def free(name: str) -> int:
            body = {"domain": "crowd", "attributes": {"customer": name}, "cost": 0}
            limits = HTTP.post(f"{self.urls[region]}/v1/check", json=body).json()["limits"]
            return next(limit["remaining"] for limit in limits if limit["policy"] == "seats")

        return free("nobody") - free(customer)

    def has_permit(self, customer: str) -> bool:
        body = {"domain": "slots", "attributes": {"customer": customer}}
        answer = HTTP.post(f"{self.urls[0]}/v1/acquire", json=body)
        if answer.is_success:
            HTTP.post(f"{self.urls[0]}/v1/release", json={"lease": answer.json()["lease"]})
        return answer.is_success
