"""Makes a call's attempts, and blocks meanwhile."""

import time

from . import batches, protocol
from .protocol import Json, Reply
from .regions import Attempt, Call, Regions
from .sync_http import Connections


class Post:
    """A call on its way. One thread may begin it, and another finish it."""

    #: The next one, unless the call is over.
    attempt: Attempt

    def __init__(self, call: Call, path: str, body: Json) -> None:
        self.call, self.path, self.body, self.content = call, path, body, protocol.encode(body)
        self._attempts, self.is_over = call.attempts(), False
        self._advance()

    def note(self, reply: Reply) -> None:
        self.call.note(self.attempt.region, reply)
        self._advance()

    def _advance(self) -> None:
        if attempt := next(self._attempts, None):
            self.attempt = attempt
        else:
            self.is_over = True


class Sender:
    def __init__(self, regions: Regions) -> None:
        self.regions = regions
        self._http = Connections()

    def post(self, call: Call, path: str, body: Json) -> Reply:
        return self.finish(Post(call, path, body))

    def finish(self, post: Post) -> Reply:
        while not post.is_over:
            if post.attempt.pause:
                time.sleep(post.attempt.pause)
            post.note(self.send(post.attempt, post.path, post.content))
        return post.call.outcome()

    def send_batch(self, batch: batches.Batch[Post]) -> None:
        """Makes one attempt for each."""
        attempt = batch.attempt
        whole = self._http.send(attempt, "POST", *batch.request(batch.items[0].path))
        for post, reply in zip(batch.items, batch.replies(whole), strict=True):
            self.regions.note(attempt.region, reply)
            post.note(reply)

    def send(self, attempt: Attempt, path: str, content: bytes) -> Reply:
        reply = self._http.send(attempt, "POST", path, content)
        self.regions.note(attempt.region, reply)
        return reply

    def close(self) -> None:
        self._http.close()
