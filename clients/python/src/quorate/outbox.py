"""Keeps what Quorate has not confirmed, and sends it when Quorate is back.

- An entry leaves only with an answer, as part of another entry, or with a warning.
- An entry that may have counted stays with its region, and is sent again as it was.
- A refund waits for the earlier reports of its buckets, without which it would find nothing to give back.
- Entries wait in a queue for each region, and in one for any region. After a failure, a free check must get an answer
  before the queue's entries are sent. So an outage puts no more of them in doubt, and sums go on growing.
"""

import math
import random
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from functools import partial
from http import HTTPStatus
from itertools import islice

from . import protocol
from .courier import Courier
from .outbox_entry import Entry, has_charge, is_free
from .protocol import LOG, Json, QuorateError, Reply
from .regions import Call
from .scheduler import Job, Scheduler
from .sender import Post, Sender

#: The most that is kept. The second half of either is only for what would otherwise be lost: replays get none of it,
#: and reports are then added up across minutes.
ENTRIES_MAX = 20_000
BYTES_MAX = 32 * 2**20
#: The seconds after a queue's first failure, and after many.
PAUSE_MIN = 0.25
PAUSE_MAX = 4.0
#: How many entries of a queue are sent at once.
ROUND_MAX = 32
CLOSED = "the client has closed"


class _Queue:
    def __init__(self, url: str) -> None:
        self.url = url
        #: New ones come first, and one that fails goes last. So those that keep failing hold up no others.
        self.entries = OrderedDict[Entry, None]()
        self.pause = PAUSE_MIN
        self.has_failed, self.failed_at = True, time.monotonic()
        #: The number of the last timer that was set, and whether a round is running.
        self.timer, self.is_busy = 0, False
        #: The attempts of this round that have not ended.
        self.sending = 0


class Outbox:
    """Any thread may call it, and no method waits for Quorate."""

    def __init__(self, sender: Sender, scheduler: Scheduler, timeout: float, *, owner: object = None) -> None:
        """It keeps its `owner` alive while it has work, so that a client that was dropped is still closed at exit."""
        self._owner = owner
        self._sender, self._regions, self._scheduler, self._timeout = sender, sender.regions, scheduler, timeout
        self._courier = Courier(sender, scheduler)
        self._lock = threading.Lock()
        #: All that have not ended, also those on their first attempt.
        self._open: dict[Entry, None] = {}
        #: Those that count against the limits, by their identity.
        self._kept: dict[Hashable, Entry] = {}
        self._bytes = 0
        #: The same by their subject, in the order in which they were kept.
        self._by_subject: dict[str, dict[Entry, None]] = {}
        #: By kind, and then by minute.
        self._sums: dict[Hashable, dict[float, Entry]] = {}
        #: By URL.
        self._queues: dict[str, _Queue] = {}
        #: How many entries are calling back those who wait for them, which may send more.
        self._ending = 0
        self._is_giving_up = False
        #: When an entry last got its answer.
        self.answered_at = 0.0
        #: While the client closes, no attempt begins after this. If no thread can start, they run one by one.
        self.attempts_end_at = math.inf

    @property
    def is_empty(self) -> bool:
        with self._lock:
            return not self._open and not self._ending

    @property
    def is_waiting(self) -> bool:
        """Whether it keeps entries, and the last attempt at each region has failed."""
        return bool(self._kept) and self._regions.all_fail

    def send(self, entry: Entry, on_delay: Callable[[], object]) -> Entry:
        """Sends it now. If that fails, it keeps it and calls `on_delay`. Returns the entry that stands for it."""
        with self._lock:
            is_new = entry.identity not in self._kept and not self._is_giving_up
            if is_new:
                self._open[entry], entry.is_sending = None, True
                entry.on_delay.append(on_delay)
        if is_new:
            self._send_soon(entry)
        else:
            self.hurry(entry := self.keep(entry), on_delay)
        return entry

    def keep(self, entry: Entry) -> Entry:
        """For one that is no use sending now. Returns the entry that stands for it."""
        with self._lock:
            self._open[entry] = None
            kept = self._place(entry)
        return self._note_place(entry, kept)

    def hurry(self, entry: Entry, on_delay: Callable[[], object]) -> None:
        """Like `send`, for one that is kept. A sum waits while all regions fail, since it cannot grow on its way."""
        with self._lock:
            if entry not in self._open:
                return
            waits = entry.is_open_sum and self._regions.all_fail
            is_due = not waits and not entry.is_sending
            if not waits:
                entry.on_delay.append(on_delay)
            if is_due:
                self._take(entry)
        if waits:
            on_delay()
        elif is_due:
            self._send_soon(entry)

    def amend(self, entry: Entry, report: Json) -> bool:
        """Adds `report` to a sum, unless that may have been sent."""
        with self._lock:
            return entry in self._open and entry.add(report)

    def warn(self, entry: Entry, why: str) -> None:
        entry.warn(why, self._regions.first_url)

    def retry_now(self) -> None:
        """Cuts the queues' pauses to the shortest."""
        with self._lock:
            due = [one for one in self._queues.values() if time.monotonic() > one.failed_at + PAUSE_MIN]
        for queue in due:
            self._begin_round(queue, queue.timer)

    def give_up(self) -> None:
        """Of every entry, and of all that would have followed them."""
        with self._lock:
            self._is_giving_up, entries = True, list(self._open)
        try:
            for entry in entries:
                # An attempt that is on its way may count.
                entry.is_in_doubt |= entry.is_sending
                self._end(entry, None, f"{CLOSED}, and {entry.failure}")
        finally:
            self._is_giving_up = False

    def _place(self, entry: Entry) -> Entry | str:
        """Returns the entry that stands for it, or why it cannot be kept."""
        entry.was_kept = True
        if self._is_giving_up:
            return CLOSED
        if entry.is_in_doubt and not entry.may_repeat:
            return f"it may have counted, and the region has no room for its id: {entry.failure}"
        if (known := self._kept.get(entry.identity)) and known is not entry:
            return known if known.body == entry.body else "another one for the same call came first"
        if not known:
            load = max((len(self._kept) + 1) / ENTRIES_MAX, (self._bytes + entry.size) / BYTES_MAX)
            if entry.is_open_sum and (total := self._sum_for(entry, has_room=load <= 0.5)) and total.add(entry.body):
                return total
            if load > (0.5 if entry.is_replay else 1):
                return f"the client can keep no more, and {entry.failure}"
            self._kept[entry.identity] = entry
            self._by_subject.setdefault(entry.subject, {})[entry] = None
            self._bytes += entry.size
        if entry.is_open_sum:
            self._sums.setdefault(entry.kind, {})[entry.minute] = entry
        if not (queue := self._queues.get(entry.url)):
            queue = self._queues[entry.url] = _Queue(entry.url)
            self._set_timer(queue)
        queue.entries[entry] = None
        queue.entries.move_to_end(entry, last=bool(known))
        return entry

    def _sum_for(self, entry: Entry, *, has_room: bool) -> Entry | None:
        sums = self._sums.get(entry.kind, {})
        return sums.get(entry.minute) or (None if has_room else next(reversed(sums.values()), None))

    def _note_place(self, entry: Entry, kept: Entry | str) -> Entry:
        if kept is not entry:
            self._end(entry, None, kept if isinstance(kept, str) else "")
        return entry if isinstance(kept, str) else kept

    def _take(self, entry: Entry) -> None:
        """Out of its queue. It goes on counting against the limits."""
        if queue := self._queues.get(entry.url):
            queue.entries.pop(entry, None)
        if entry.is_open_sum and (sums := self._sums.get(entry.kind, {})).get(entry.minute) is entry:
            del sums[entry.minute]
            if not sums:
                del self._sums[entry.kind]
        entry.is_sending = True

    def _end(self, entry: Entry, reply: Reply | None, why: str = "") -> None:
        """With `why`, it is given up."""
        with self._lock:
            if entry not in self._open:
                return
            del self._open[entry]
            self._take(entry)
            if self._kept.get(entry.identity) is entry:
                del self._kept[entry.identity]
                del (others := self._by_subject[entry.subject])[entry]
                if not others:
                    del self._by_subject[entry.subject]
                self._bytes -= entry.size
            self._ending += 1
        try:
            if why and not (entry.may_be_summed and is_free(entry.body)):
                self.warn(entry, why)
            entry.done.set(reply)
        finally:
            with self._lock:
                self._ending -= 1

    def _send_soon(self, entry: Entry) -> None:
        """One that finds no free thread in time is kept without an attempt, so that few wait for a thread."""
        prepare = partial(self._prepare, entry, time.monotonic() + self._timeout, lambda is_answered: None)
        self._courier.send(("send", entry.url), entry.path, prepare)

    def _prepare(self, entry: Entry, begin_by: float, then: Callable[[bool], None]) -> tuple[Post, Job] | None:
        """Begins an attempt. However that ends, `then` learns whether the entry has got its answer."""

        def conclude(post: Post) -> None:
            is_answered = False
            try:
                is_answered = self._conclude(entry, post.call, post.call.outcome())
            finally:
                then(is_answered)

        begun: Post | bool = False
        try:
            begun = self._begin(entry, begin_by)
        finally:
            if isinstance(begun, bool):
                then(begun)
        return None if isinstance(begun, bool) else (begun, partial(conclude, begun))

    def _begin(self, entry: Entry, begin_by: float) -> Post | bool:
        """Returns what to send, or else whether the entry has got its answer without that."""
        if entry not in self._open:
            return False
        if entry.may_be_summed and entry.was_kept and is_free(entry.body):
            self._end(entry, Reply(entry.url, HTTPStatus.OK, "its costs add up to nothing"))
            return True
        call = entry.call = self._call(entry)
        if self._awaits_charge(entry):
            entry.failure = "an earlier report, which it may refund, is not confirmed"
        elif time.monotonic() < min(begin_by, entry.expires_at, self.attempts_end_at):
            try:
                return Post(call, entry.path, entry.body_now())
            except QuorateError as refusal:
                return self._conclude(entry, call, Reply(call.reply.url, refusal.status, str(refusal)))
        return self._conclude(entry, call, None)

    def _conclude(self, entry: Entry, call: Call, reply: Reply | None) -> bool:
        """Ends or keeps the entry, and returns whether it has got its answer. Without `reply`, it was not sent."""
        if reply:
            if call.maybe_charged_in:
                entry.note_doubt(call.first_asked_at)
            if entry.is_answered_by(reply):
                self._note_answer(entry, reply)
                return True
            entry.failure = f"the last attempt got {reply.text!r}"
        with self._lock:
            if entry not in self._open:
                return False
            entry.is_sending, entry.url = False, call.maybe_charged_in or entry.url
            waiting, entry.on_delay = entry.on_delay, []
            kept = self._place(entry) if time.monotonic() < entry.expires_at else _too_old(entry)
        self._note_place(entry, kept)
        for on_delay in waiting:
            on_delay()
        return False

    def _awaits_charge(self, entry: Entry) -> bool:
        if not entry.is_refund:
            return False
        with self._lock:
            others = self._by_subject.get(entry.subject, ())
            return any(entry.follows(other) and has_charge(other.body) for other in others)

    def _call(self, entry: Entry) -> Call:
        return self._regions.only(entry.url, may_repeat=entry.may_repeat) if entry.url else self._regions.anywhere()

    def _note_answer(self, entry: Entry, reply: Reply) -> None:
        """A refusal is logged even if a caller waits for it: that may be cancelled, and never see it."""
        self.answered_at = time.monotonic()
        # A settlement is meant to stand against a later refund.
        is_overruled = reply.status == HTTPStatus.CONFLICT and "receipt" in entry.body and "cost" in entry.body
        is_refused = reply.status != HTTPStatus.OK and not is_overruled
        self._end(entry, reply, f"it is refused with {reply.status} {reply.text!r}" if is_refused else "")

    def _set_timer(self, queue: _Queue) -> None:
        queue.timer += 1
        seconds = queue.pause * random.uniform(0.75, 1.25) if queue.has_failed else 0
        self._scheduler.after(seconds, partial(self._begin_round, queue, queue.timer))

    def _begin_round(self, queue: _Queue, timer: int) -> None:
        with self._lock:
            if queue.is_busy or timer != queue.timer:
                return
            queue.is_busy = True
        self._scheduler.run(("retry", queue.url), partial(self._round, queue))

    def _round(self, queue: _Queue) -> None:
        may_send = not queue.has_failed or self._is_back(queue)
        with self._lock:
            batch = list(islice(queue.entries, ROUND_MAX)) if may_send else []
            for entry in batch:
                self._take(entry)
            queue.sending, queue.has_failed = len(batch), True
            if not batch:
                self._end_round(queue)
        for entry in batch:
            prepare = partial(self._prepare, entry, entry.expires_at, partial(self._note_retry, queue))
            self._courier.send(("retry", queue.url), entry.path, prepare)

    def _is_back(self, queue: _Queue) -> bool:
        """Gives up the entries that are too old, and asks whether a daemon answers."""
        with self._lock:
            now = time.monotonic()
            expired = [entry for entry in queue.entries if entry.expires_at <= now]
        for entry in expired:
            self._end(entry, None, _too_old(entry))
        with self._lock:
            if not (first := next(iter(queue.entries), None)):
                return False
        call = self._regions.only(queue.url) if queue.url else self._regions.anywhere(charges=False)
        reply = self._sender.post(call, "/v1/check", protocol.probe(first.request))
        if (reply.is_final and reply.is_from_quorate) or "allowed" in reply.body:
            return True
        LOG.info("Quorate does not answer, so the client keeps %d requests for it: %r", len(self._kept), reply.text)
        return False

    def _note_retry(self, queue: _Queue, is_answered: bool) -> None:
        with self._lock:
            queue.has_failed &= not is_answered
            queue.sending -= 1
            if not queue.sending:
                self._end_round(queue)

    def _end_round(self, queue: _Queue) -> None:
        if not queue.entries:
            del self._queues[queue.url]
            return
        queue.is_busy, queue.pause = False, min(2 * queue.pause, PAUSE_MAX) if queue.has_failed else PAUSE_MIN
        if queue.has_failed:
            queue.failed_at = time.monotonic()
        self._set_timer(queue)


def _too_old(entry: Entry) -> str:
    return f"it is too old to be sent safely, and {entry.failure}"
