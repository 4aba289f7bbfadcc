"""Which region a call goes to, how often, and for how long. Nothing here sends anything."""

import base64
import math
import ssl
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count
from urllib.parse import quote, unquote, urlsplit

import certifi

from .protocol import LOG, Reply

#: The seconds before each round of attempts. A call's id makes its repeats safe, in one region.
PAUSES = (0.0, 0.02, 0.2)
#: How long a call that may have been charged goes on. A region remembers an id for at least 60 s.
DOUBT_MAX = 45.0
#: How much too early a timeout may end.
TIMER_SLACK = 0.02
#: The seconds between the probes of a region that has failed.
PROBE_INTERVAL = 1.0
#: A caller's context may offer HTTP/2, which neither client speaks.
ALPN = ["http/1.1"]


class Region:
    def __init__(self, url: str, token: str | None, tls: ssl.SSLContext | None) -> None:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or "," in parts.hostname or parts.port == 0:
            raise ValueError("url must begin with http:// or https:// and a host; give several as a list")
        if token and not (token.isascii() and token.strip().isprintable()):
            raise ValueError("token has a line break or is not ASCII; give one token")
        self.url = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"
        self.host = parts.hostname.encode("idna").decode()
        self.port = parts.port or (443 if parts.scheme == "https" else 80)
        self.path = quote(parts.path.rstrip("/"), safe="/%!$&'()*+,:;=@")
        self.tls = (tls or ssl.create_default_context(cafile=certifi.where())) if parts.scheme == "https" else None
        if self.tls:
            self.tls.set_alpn_protocols(ALPN)
        authority = (f"[{self.host}]" if ":" in self.host else self.host) + (f":{parts.port}" if parts.port else "")
        headers = {"host": authority, "user-agent": "quorate-python", "content-type": "application/json"}
        if parts.username or parts.password:
            login = unquote(f"{parts.username}:{parts.password or ''}")
            headers["authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        elif token:
            headers["authorization"] = f"Bearer {token.strip()}"
        self.header_lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        #: What a call has before its first attempt.
        self.no_reply = Reply(self.url, 503, "no time for an attempt", was_sent=False)
        #: Infinite while it works, and otherwise when it began to fail.
        self.worked_until = math.inf
        self.probed_at = -math.inf
        #: Until then it gets only single calls.
        self.batches_from = -math.inf
        self._answered_at = self._unanswered_at = -math.inf
        #: Whether an attempt that had a fair chance has failed since the last answer.
        self._has_failed = False

    def note(self, reply: Reply, *, was_fair: bool) -> None:
        if reply.is_final:
            self._answered_at, self._has_failed = time.monotonic(), False
        elif was_fair or reply.was_sent:
            self._unanswered_at = time.monotonic()
            self._has_failed |= was_fair

    @property
    def has_failed(self) -> bool:
        return self._has_failed

    def is_absent_since(self, moment: float) -> bool:
        """In a long queue no attempt has a fair chance any more, so the failure may be older."""
        return self._has_failed and self._answered_at < moment <= self._unanswered_at


@dataclass(slots=True)
class Attempt:
    region: Region
    pause: float
    #: For the answer. It begins once there is a connection, or a slow one would never be of use.
    timeout: float
    #: Shorter if there is another choice, which then has time.
    connect_timeout: float
    #: When the call ends.
    deadline: float
    #: Whether it may travel in a batch, from which it may come back undone.
    may_merge: bool = False


class Call:
    """One call's attempts. It stays with the first region that may have charged it."""

    def __init__(self, choices: list[Region], timeout: float, *, may_repeat: bool = True, charges: bool = True) -> None:
        self._choices, self._timeout, self._may_repeat, self._charges = choices, timeout, may_repeat, charges
        #: Of the first call with this id that may have been charged.
        self.first_asked_at = self._began_at = time.monotonic()
        self._deadline = self._began_at + timeout
        self._lacked_a_connection = self._is_handed_back = False
        self._asked = choices[0]
        self.reply = self._asked.no_reply
        self.maybe_charged_in: str | None = None

    @property
    def last_url(self) -> str:
        """Of the region that has been asked last."""
        return self._asked.url

    def attempts(self) -> Iterator[Attempt]:
        """One that hangs leaves time for another. `note` must get the reply to each."""
        for number in count():
            if number >= len(PAUSES) and not self._is_held_up():
                return
            pause = PAUSES[number if number < len(PAUSES) else -1]
            for region in self._choices:
                timeout = min(self._deadline - time.monotonic() - pause, self._timeout / 2)
                if self.reply.is_final or timeout <= 0 or (self.maybe_charged_in and not self._may_repeat):
                    return
                if region in self._choices:
                    connect_timeout = timeout * 2 / 3 if len(self._choices) > 1 else timeout
                    self._asked = region
                    yield Attempt(region, pause, timeout, connect_timeout, self._deadline, self._may_repeat)
                    if self._is_handed_back and (timeout := min(self._deadline - time.monotonic(), timeout)) > 0:
                        yield Attempt(region, 0, timeout, min(connect_timeout, timeout), self._deadline)
                    if self.reply.is_final:
                        return
                    pause = 0

    def note(self, region: Region, reply: Reply) -> None:
        self._is_handed_back = reply.is_handed_back
        if reply.is_handed_back:
            return
        if reply.is_final:
            self.reply = reply
            return region.note(reply, was_fair=True)
        if self._charges and reply.may_have_charged:
            self._choices, self.maybe_charged_in = [region], region.url
        self._lacked_a_connection |= reply.is_our_fault
        was_too_late = self._lacked_a_connection and time.monotonic() > self._deadline - TIMER_SLACK
        region.note(reply, was_fair=not (reply.is_our_fault or was_too_late))
        # A policy's denial outranks a later silence, which could fail open.
        if "allowed" not in self.reply.body:
            self.reply = reply

    def note_cancellation(self) -> None:
        """The last attempt may have been on its way."""
        if self._charges:
            self._choices, self.maybe_charged_in = [self._asked], self._asked.url

    def outcome(self) -> Reply:
        return replace(self.reply, is_our_fault=self._is_held_up()) if self._lacked_a_connection else self.reply

    def _is_held_up(self) -> bool:
        """By a lack of connections. That is no matter if the attempts that had one have all failed meanwhile."""
        return self._lacked_a_connection and not all(one.is_absent_since(self._began_at) for one in self._choices)


class Regions:
    """In the order of choice. Charges avoid one that has failed, until a probe finds it working."""

    def __init__(self, url: str | Sequence[str], token: str | None, tls: ssl.SSLContext | None, timeout: float) -> None:
        self._all = [Region(one, token, tls) for one in ([url] if isinstance(url, str) else url)]
        self._by_url = {region.url: region for region in reversed(self._all)}
        self._timeout = timeout
        if not self._all:
            raise ValueError("url is an empty list; give at least one that begins with http:// or https://")

    @property
    def first_url(self) -> str:
        return self._all[0].url

    @property
    def all_fail(self) -> bool:
        """Whether the last attempt at each has failed."""
        return all(region.has_failed for region in self._all)

    def anywhere(self, *, charges: bool = True) -> Call:
        choices = sorted(self._all, key=lambda region: -region.worked_until) if len(self._all) > 1 else self._all
        return Call(choices, self._timeout, charges=charges)

    def only(self, url: str, *, may_repeat: bool = True) -> Call:
        """A decision of a client with other URLs goes to the first."""
        return Call([self._by_url.get(url, self._all[0])], self._timeout, may_repeat=may_repeat)

    def due_probes(self) -> Iterable[Attempt]:
        return self._due_probes() if len(self._all) > 1 else ()

    def _due_probes(self) -> Iterator[Attempt]:
        now = time.monotonic()
        for region in self._all:
            if max(region.worked_until, region.probed_at) + PROBE_INTERVAL <= now:
                region.probed_at = now
                yield Attempt(region, 0, self._timeout / 2, self._timeout / 2, now + self._timeout)

    def note(self, region: Region, reply: Reply) -> None:
        if len(self._all) == 1 or reply.is_our_fault or reply.is_handed_back:
            return
        if not reply.shows_a_fault:
            region.worked_until = math.inf
        elif region.worked_until == math.inf:
            region.worked_until = time.monotonic()
            LOG.warning("%s fails, so other regions are asked first: %r", region.url, reply.text or reply.body)
