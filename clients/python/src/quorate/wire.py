"""HTTP/1.1 for both clients, with llhttp as the parser. Nothing here does I/O."""

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from .protocol import Reply
from .regions import Region

#: The headers that are passed on begin so.
LIMIT_HEADERS = (b"ratelimit", b"x-ratelimit-", b"retry-after")
#: Without these, a body ends when its connection closes.
FRAMING_HEADERS = (b"content-length", b"transfer-encoding")
#: How much is read from a socket at once.
READ_MAX = 16 * 1024
#: The seconds for which an unused connection is trusted. A firewall may forget one without telling either side.
IDLE_SECONDS = 15


def request(region: Region, method: str, path: str, content: bytes | None) -> bytes:
    """`path` is percent-encoded."""
    length = "" if content is None else f"content-length: {len(content)}\r\n"
    return f"{method} {region.path}{path} HTTP/1.1\r\n{region.header_lines}{length}\r\n".encode() + (content or b"")


class Reader:
    """Reads the answers of one connection, one at a time. The parser calls the methods that begin with `on_`."""

    def __init__(self) -> None:
        self._parser = HttpResponseParser(self)
        self._is_complete, self._status = False, 0
        self.on_message_begin()

    def read(self, url: str, data: bytes | memoryview) -> Reply | None:
        """Gives the answer once it is whole. No `data` means that the connection has closed."""
        try:
            self._parser.feed_data(data)
        except (HttpParserError, HttpParserUpgrade) as error:
            raise ConnectionError(f"the answer is not HTTP/1.1: {error}") from None
        if not self._is_complete:
            if data:
                return None
            if self._status < 200 or self._is_framed:
                raise ConnectionError("the connection has closed before the end of the answer")
        reply = Reply.read(url, self._status, self._headers, b"".join(self._body))
        self._is_complete, self._status = False, 0
        return reply

    def on_message_begin(self) -> None:
        if self._is_complete:
            # It would be taken for the answer to another call.
            raise ValueError("a second answer has come")
        #: Whether the connection can take another request.
        self.is_reusable = self._is_framed = False
        self._status = 0
        self._headers: dict[str, str] = {}
        self._body: list[bytes] = []

    def on_header(self, name: bytes, value: bytes) -> None:
        if (name := name.lower()).startswith(LIMIT_HEADERS):
            key, text = name.decode(), value.decode("latin-1")
            self._headers[key] = f"{self._headers[key]}, {text}" if key in self._headers else text
        elif name in FRAMING_HEADERS:
            self._is_framed = True

    def on_headers_complete(self) -> None:
        self._status = self._parser.get_status_code()

    def on_body(self, part: bytes) -> None:
        self._body.append(part)

    def on_message_complete(self) -> None:
        # A proxy may send an interim answer first.
        self._is_complete = self._status >= 200
        self.is_reusable = self._parser.should_keep_alive()
