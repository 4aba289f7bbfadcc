"""Attempts that travel in one request, and how its answer is divided among them. Nothing here does I/O."""

import time
from collections.abc import Iterable, Iterator
from functools import lru_cache
from http import HTTPStatus
from typing import Generic, Protocol, TypeVar

from .protocol import ENCODER, TEXT_MAX, Json, Reply
from .regions import Attempt

#: By the path of a single call: the name of its batch, both in the path and in the body.
NAMES = {
    "/v1/check": "checks",
    "/v1/acquire": "acquisitions",
    "/v1/report": "reports",
    "/v1/settle": "settlements",
    "/v1/release": "releases",
}
ITEMS_MAX = 64
BYTES_MAX = 256 * 1024
#: How long an item that waits, as for a lease, may hold up the answers that are ready.
STALL_MS = 10
#: The seconds for which a region gets only single calls, once it or its proxy has refused a batch.
REFUSAL_LIFE = 60.0


class Item(Protocol):
    @property
    def attempt(self) -> Attempt: ...

    @property
    def content(self) -> bytes: ...


T = TypeVar("T", bound=Item)


@lru_cache
def exist_for(path: str) -> bool:
    return path.partition("?")[0] in NAMES


def may_carry(attempt: Attempt, path: str, body: Json) -> bool:
    """Only what is safe to repeat, since one lost answer would leave many calls in doubt."""
    is_repeatable = attempt.may_merge and ("id" in body or "receipt" in body or "lease" in body)
    return is_repeatable and exist_for(path) and attempt.region.batches_from <= time.monotonic()


def of(items: Iterable[T], size: int = ITEMS_MAX) -> Iterator["Batch[T]"]:
    """The items have one path. They keep their order within each batch."""
    filling: dict[object, Batch[T]] = {}
    for item in items:
        attempt = item.attempt
        batch = filling.get(kind := (attempt.region, attempt.timeout, attempt.connect_timeout))
        if batch and len(batch.items) < size and not batch.is_full:
            batch.add(item)
            continue
        if batch:
            yield batch
        filling[kind] = Batch(item)
    yield from filling.values()


class Batch(Generic[T]):
    """Its items differ only in their deadlines, and it has the earliest. An item with time left can try again."""

    def __init__(self, first: T) -> None:
        self.items, self.attempt, self._bytes = [first], first.attempt, len(first.content)

    @property
    def is_full(self) -> bool:
        return len(self.items) >= ITEMS_MAX or self._bytes >= BYTES_MAX

    def add(self, item: T) -> None:
        self.items.append(item)
        self._bytes += len(item.content)
        if item.attempt.deadline < self.attempt.deadline:
            self.attempt = item.attempt

    def request(self, path: str) -> tuple[str, bytes]:
        """Takes the path of its items, and gives its own path and body. A batch of one is a single call."""
        if len(self.items) == 1:
            return path, self.items[0].content
        single, _, query = path.partition("?")
        name, contents = NAMES[single], b",".join([item.content for item in self.items])
        return f"/v1/{name}?{query}{query and '&'}stall_ms={STALL_MS}", b'{"%b":[%b]}' % (name.encode(), contents)

    def replies(self, reply: Reply) -> list[Reply]:
        """One for each item."""
        count, answers = len(self.items), reply.body.get("answers")
        if count == 1 or not reply.is_final:
            return [reply] * count
        if reply.status != HTTPStatus.OK:
            self.attempt.region.batches_from = time.monotonic() + REFUSAL_LIFE
            return [Reply.handed_back(reply.url)] * count
        if not isinstance(answers, list) or len(answers) != count:
            return [_unreadable(reply)] * count
        return [_reply(reply, answer) for answer in answers]


def _reply(whole: Reply, answer: object) -> Reply:
    """As if the item had been sent alone."""
    if not isinstance(answer, dict) or not isinstance(status := answer.get("status"), int):
        return _unreadable(whole)
    if status == 425:
        return Reply.handed_back(whole.url)
    headers = answer.pop("headers", None) or {}
    # Only a problem has its status in its body.
    if status == 200 or "allowed" in answer:
        del answer["status"]
    # Encoding costs as much as all the rest, and nobody reads the text of a decision.
    text = "" if status in (200, 429) and "allowed" in answer else ENCODER.encode(answer)[:TEXT_MAX]
    return Reply(whole.url, status, text, headers, answer)


def _unreadable(whole: Reply) -> Reply:
    return Reply.missing(whole.url, ValueError(f"a batch lacks an answer: {whole.text}"), was_sent=True)
