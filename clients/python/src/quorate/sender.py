"""Makes a call's attempts, and blocks meanwhile."""

import time

from . import protocol
from .protocol import Json, Reply
from .regions import Attempt, Call, Regions
from .sync_http import Connections


class Sender:
    def __init__(self, regions: Regions) -> None:
        self.regions = regions
        self._http = Connections()

    def post(self, call: Call, path: str, body: Json) -> Reply:
        content = protocol.encode(body)
        for attempt in call.attempts():
            if attempt.pause:
                time.sleep(attempt.pause)
            call.note(attempt.region, self.send(attempt, path, content))
        return call.outcome()

    def send(self, attempt: Attempt, path: str, content: bytes) -> Reply:
        reply = self._http.send(attempt, "POST", path, content)
        self.regions.note(attempt.region, reply)
        return reply

    def close(self) -> None:
        self._http.close()
