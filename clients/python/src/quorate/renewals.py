"""Renews permits on the client's threads, so that none needs a thread of its own."""

import time
import weakref
from functools import partial

from .protocol import Permit
from .scheduler import Scheduler
from .sender import Sender

#: The longest timer. Most permits end long before their first renewal, and their timers must not pile up.
TIMER_MAX = 5.0


class Renewals:
    def __init__(self, sender: Sender, scheduler: Scheduler) -> None:
        self._sender, self._scheduler = sender, scheduler

    def keep(self, permit: Permit) -> None:
        """Until it is released or lost."""
        if permit.has_permits:
            self._renew_at(time.monotonic() + permit.renew_in(), weakref.ref(permit))

    def _renew_at(self, moment: float, reference: weakref.ref[Permit]) -> None:
        if not (permit := reference()) or not permit.held:
            return
        if (seconds := moment - time.monotonic()) > 0:
            self._scheduler.after(min(seconds, TIMER_MAX), partial(self._renew_at, moment, reference))
        else:
            self._scheduler.run(("renew", permit.decision.url), partial(self._renew, permit))

    def _renew(self, permit: Permit) -> None:
        if permit.held:
            asked_at, call = time.monotonic(), self._sender.regions.only(permit.decision.url)
            permit.renewed(self._sender.post(call, "/v1/renew", {"lease": permit.handle}), asked_at)
            self.keep(permit)
