"""Which region a call goes to, how often, and for how long. Nothing here sends anything."""

import base64
import math
import ssl
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

import certifi

from .protocol import LOG, Reply

#: The seconds before each round of attempts. A call's id makes its repeats safe, in one region.
PAUSES = (0.0, 0.02, 0.2)
#: The seconds between the probes of a region that has failed.
PROBE_INTERVAL = 1.0
#: A caller's context may offer HTTP/2, which neither client speaks.
ALPN = ["http/1.1"]


class Region:
    def __init__(self, url: str, token: str | None, tls: ssl.SSLContext | None) -> None:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or "," in parts.hostname or parts.port == 0:
            raise ValueError("url must begin with http:// or https:// and a host; give several as a list")
        self.path = parts.path.rstrip("/")
        self.url = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{self.path}"
        self.tls = (tls or ssl.create_default_context(cafile=certifi.where())) if parts.scheme == "https" else None
        if self.tls:
            self.tls.set_alpn_protocols(ALPN)
        self.headers = {"content-type": "application/json"}
        if parts.username or parts.password:
            login = unquote(f"{parts.username}:{parts.password or ''}")
            self.headers["authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        elif token:
            self.headers["authorization"] = f"Bearer {token.strip()}"
        #: Infinite while it works, and otherwise when it began to fail.
        self.worked_until = math.inf
        self.probed_at = -math.inf


class Attempt(NamedTuple):
    region: Region
    pause: float
    #: For the answer. It begins once there is a connection, or a slow one would never be of use.
    timeout: float
    #: Shorter if there is another choice, which then has time.
    connect_timeout: float
    #: When the call ends.
    deadline: float


class Call:
    """One call's attempts. It stays with the first region that may have charged it."""

    def __init__(self, choices: list[Region], timeout: float) -> None:
        self._choices, self._timeout = choices, timeout
        self.reply = Reply(choices[0].url, 503, "no time for an attempt", was_sent=False)
        self.maybe_charged_in: str | None = None

    def attempts(self) -> Iterator[Attempt]:
        """One that hangs leaves time for another. `note` must get the reply to each."""
        deadline = time.monotonic() + self._timeout
        for pause in PAUSES:
            for region in self._choices:
                timeout = min(deadline - time.monotonic() - pause, self._timeout / 2)
                if self.reply.is_final or timeout <= 0:
                    return
                if region in self._choices:
                    connect_timeout = timeout * 2 / 3 if len(self._choices) > 1 else timeout
                    yield Attempt(region, pause, timeout, connect_timeout, deadline)
                    pause = 0

    def note(self, region: Region, reply: Reply) -> None:
        if not reply.is_final and reply.may_have_charged:
            self._choices, self.maybe_charged_in = [region], region.url
        # A policy's denial outranks a later silence, which could fail open.
        if reply.is_final or "allowed" not in self.reply.body:
            self.reply = reply


class Regions:
    """In the order of choice. Charges avoid one that has failed, until a probe finds it working."""

    def __init__(self, url: str | Sequence[str], token: str | None, tls: ssl.SSLContext | None, timeout: float) -> None:
        self._all = [Region(one, token, tls) for one in ([url] if isinstance(url, str) else url)]
        self._timeout = timeout
        if not self._all:
            raise ValueError("url is an empty list; give at least one that begins with http:// or https://")

    def anywhere(self) -> Call:
        return Call(sorted(self._all, key=lambda region: -region.worked_until), self._timeout)

    def only(self, url: str) -> Call:
        """A decision of a client with other URLs goes to the first."""
        return Call([next((region for region in self._all if region.url == url), self._all[0])], self._timeout)

    def due_probes(self) -> Iterator[Attempt]:
        now = time.monotonic()
        for region in self._all:
            if max(region.worked_until, region.probed_at) + PROBE_INTERVAL <= now:
                region.probed_at = now
                yield Attempt(region, 0, self._timeout / 2, self._timeout / 2, now + self._timeout)

    def note(self, region: Region, reply: Reply) -> None:
        if len(self._all) == 1:
            return
        if not reply.shows_a_fault:
            region.worked_until = math.inf
        elif region.worked_until == math.inf:
            region.worked_until = time.monotonic()
            LOG.warning("%s fails, so other regions are asked first: %r", region.url, reply.text)
