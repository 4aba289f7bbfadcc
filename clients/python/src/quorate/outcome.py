"""What a caller learns of a request that the outbox sends."""

from concurrent.futures import Future, InvalidStateError, wait
from contextlib import suppress
from http import HTTPStatus
from threading import TIMEOUT_MAX

from .protocol import QuorateError, Reply

#: A caller waits for at most so many timeouts: its request may wait for a thread, and follow or need others.
TIMEOUTS_MAX = 5


class Outcome(Future[bool]):
    """Whether Quorate has confirmed it without a delay. Only the first word counts, and nobody can cancel it."""

    def __init__(self) -> None:
        super().__init__()
        self.set_running_or_notify_cancel()

    def tell(self, is_confirmed: bool) -> None:
        with suppress(InvalidStateError):
            self.set_result(is_confirmed)

    def delay(self) -> None:
        self.tell(False)

    def note(self, reply: Reply | None) -> None:
        if not reply or reply.status == HTTPStatus.OK:
            return self.tell(reply is not None)
        with suppress(InvalidStateError):
            self.set_exception(QuorateError(reply.status, reply.text))

    def wait(self, timeout: float) -> bool:
        """`timeout` is the client's."""
        return bool(wait([self], min(TIMEOUTS_MAX * timeout, TIMEOUT_MAX)).done) and self.result()
