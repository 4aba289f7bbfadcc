"""A stand-in for a region, which records what it is sent and answers as a test says."""

import json
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

Json = dict[str, Any]
#: A status and a body, or `None` to close the connection without an answer.
Answer = tuple[int, Json] | None
#: By the name of a batch, the path of its items.
BATCHES = {
    "checks": "check",
    "acquisitions": "acquire",
    "reports": "report",
    "settlements": "settle",
    "releases": "release",
}


class ScriptedRegion(ThreadingHTTPServer):
    """It refuses connections until it is started. Without an entry in `answers`, a path gets 200.

    Without an entry of its own, a batch is recorded and answered item by item. It is lost if one of its answers is.
    """

    request_queue_size = 512

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler, bind_and_activate=False)
        self.server_bind()
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.requests: list[tuple[str, Json]] = []
        #: The path with its query, and the items.
        self.batches: list[tuple[str, list[Json]]] = []
        self.answers: dict[str, Callable[[Json], Answer]] = {}
        self.open_ms = 60_000
        self._is_started = False

    def start(self) -> None:
        self.server_activate()
        self._is_started = True
        Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def server_close(self) -> None:
        if self._is_started:
            self.shutdown()
        super().server_close()

    def got(self, name: str) -> list[Json]:
        """The bodies that were sent to this path, without the free checks."""
        bodies = [body for path, body in self.requests.copy() if path == name]
        return [body for body in bodies if name != "check" or "id" in body]

    def answer(self, path: str, body: Json) -> Answer:
        if (name := path.removeprefix("/v1/").partition("?")[0]) in BATCHES:
            self.batches.append((path, body[name]))
        else:
            self.requests.append((name, body))
        if name in self.answers:
            return self.answers[name](body)
        if name in BATCHES:
            answers = [self.answer(BATCHES[name], item) for item in body[name]]
            items = [answer[1] | {"status": answer[0], "headers": {}} for answer in answers if answer]
            return (200, {"answers": items}) if all(answers) else None
        fields: Json = {"allowed": True, "limits": [{"policy": "any"}], "settled": True}
        if "estimate" in body or name == "progress":
            fields["open_ms"] = self.open_ms
        return 200, fields | {"receipt": f"receipt-{body.get('id')}"}


class _Handler(BaseHTTPRequestHandler):
    server: ScriptedRegion

    def do_POST(self) -> None:
        if answer := self.server.answer(self.path, json.loads(self.rfile.read(int(self.headers["content-length"])))):
            self.wfile.write(f"HTTP/1.0 {answer[0]} -\r\n\r\n{json.dumps(answer[1])}".encode())
