"""The usage and the text that a stream has carried so far, in any provider's format. No chunk makes this fail."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from . import estimate
from .usage import Usage

#: The fields that lead to new text, or hold it. Those that repeat earlier text are not among them.
FIELDS = (
    *("choices", "delta", "content", "text", "reasoning_content", "refusal", "tool_calls", "function", "arguments"),
    *("thinking", "partial_json", "candidates", "parts", "audio", "transcript"),
)
#: Of a longer text, the beginning is counted and stands for the rest.
KEPT_MAX = estimate.SAMPLES * estimate.SAMPLE_LENGTH
LINE_MAX = 1024 * 1024
#: The last bytes that are kept of a stream without server-sent events.
TAIL_MAX = 16 * 1024
USAGE_KEY = re.compile(r'"(usage|usageMetadata)"\s*:\s*(?={)')


class Written:
    def __init__(self) -> None:
        self.has_ended = self.has_error = False
        #: As the stream has told it.
        self.usage = Usage()
        self._has_chunks = self._has_events = False
        #: The text since the stream last told its output.
        self._kept: list[str] = []
        self._kept_length = self._length = 0
        #: Of server-sent events, which may be cut anywhere.
        self._open_line = b""
        self._tail = b""

    @property
    def is_readable(self) -> bool:
        """False for a sound, say, or for events in a binary format."""
        return self._has_events or not self._has_chunks

    @property
    def is_empty(self) -> bool:
        return not self._length and not self.usage.total

    def note(self, chunk: object) -> None:
        self._has_chunks = True
        if not isinstance(chunk, bytes | str):
            return self._note_event(chunk)
        data = chunk if isinstance(chunk, bytes) else chunk.encode(errors="replace")
        self._tail = b"" if self._has_events else (self._tail + data)[-TAIL_MAX:]
        *lines, rest = (self._open_line + data).split(b"\n")
        self._open_line = rest[-LINE_MAX:]
        for line in lines:
            if line.startswith(b"data:"):
                with suppress(ValueError, RecursionError):
                    self._note_event(json.loads(line[5:]))

    def output(self, count: Callable[[str], int]) -> int:
        """The tokens that the stream has told, and those of the text that came afterwards."""
        later = estimate.text_tokens("".join(self._kept), count) * self._length // max(self._kept_length, 1)
        return self.usage.output + later

    def usage_in_the_tail(self) -> Usage:
        """Of a stream in another format, such as Gemini's list without `alt=sse`."""
        usage, text = Usage(), self._tail.decode(errors="replace")
        for found in USAGE_KEY.finditer(text):
            with suppress(ValueError, RecursionError):
                usage = usage.merged(Usage.of({found[1]: json.JSONDecoder().raw_decode(text, found.end())[0]}))
        return usage

    def _note_event(self, event: object) -> None:
        fields = _fields_of(event)
        kind = str(getattr(fields.get("type"), "value", fields.get("type")))
        self._has_events = True
        self.has_error |= kind in ("error", "response.failed") or bool(fields.get("error"))
        # OpenAI's Responses end each part with an event that has all of it.
        if not kind.endswith(".done"):
            self._note_text(fields)
        usage = Usage.of(fields)
        if usage.output > self.usage.output:
            self._kept, self._kept_length, self._length = [], 0, 0
        self.usage = self.usage.merged(usage)

    def _note_text(self, event: object) -> None:
        unseen = [event]
        while unseen:
            match unseen.pop():
                case str(text):
                    self._length += len(text)
                    if self._kept_length < KEPT_MAX and text:
                        self._kept.append(text)
                        self._kept_length += len(text)
                case list(items):
                    unseen += items
                case holder:
                    unseen += filter(None, map(_fields_of(holder).get, FIELDS))


def _fields_of(holder: object) -> dict[str, Any]:
    """A missing attribute is slow on LiteLLM's models."""
    if isinstance(holder, dict):
        return holder
    return {**getattr(holder, "__dict__", {}), **(getattr(holder, "__pydantic_extra__", None) or {})}
