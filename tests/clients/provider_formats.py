"""How OpenAI, Anthropic and Gemini spell an answer, whole and as a stream."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]
#: One token.
WORD = " more"


@dataclass
class Answer:
    id: str
    model: str
    #: With the cached tokens.
    input: int
    cached: int
    #: Tokens of output that the caller does not see.
    reasoning: int
    words: int

    @property
    def output(self) -> int:
        return self.reasoning + self.words


class Chat:
    """A stream is its `start`, a `piece` for each part of its text, and its `end`."""

    def __init__(self, answer: Answer, request: Json) -> None:
        self.answer, self.request, self.text = answer, request, WORD * answer.words
        self.head = {"id": answer.id, "created": 1, "model": answer.model}

    def usage(self) -> Json:
        answer = self.answer
        return {
            "prompt_tokens": answer.input,
            "completion_tokens": answer.output,
            "total_tokens": answer.input + answer.output,
            "prompt_tokens_details": {"cached_tokens": answer.cached},
            "completion_tokens_details": {"reasoning_tokens": answer.reasoning},
        }

    def whole(self) -> Json:
        choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": self.text}}
        return self.head | {"object": "chat.completion", "choices": [choice], "usage": self.usage()}

    def start(self) -> Iterator[Json]:
        yield from ()

    def piece(self, text: str) -> Json:
        return self.chunk({"content": text}, None)

    def end(self) -> Iterator[Json]:
        yield self.chunk({}, "stop")
        if (self.request.get("stream_options") or {}).get("include_usage"):
            yield self.chunk({}, None) | {"choices": [], "usage": self.usage()}

    def chunk(self, delta: Json, reason: str | None) -> Json:
        choice = {"index": 0, "delta": delta, "finish_reason": reason}
        return self.head | {"object": "chat.completion.chunk", "choices": [choice]}


class Text(Chat):
    def whole(self) -> Json:
        return self.chunk({"content": self.text}, "stop") | {"usage": self.usage()}

    def chunk(self, delta: Json, reason: str | None) -> Json:
        choice = {"index": 0, "text": delta.get("content", ""), "finish_reason": reason, "logprobs": None}
        return self.head | {"object": "text_completion", "choices": [choice]}


class Responses(Chat):
    def usage(self) -> Json:
        return {
            name.replace("prompt", "input").replace("completion", "output"): value
            for name, value in super().usage().items()
        }

    def whole(self) -> Json:
        content = [{"type": "output_text", "text": self.text, "annotations": []}]
        message = {"type": "message", "id": "a", "role": "assistant", "status": "completed", "content": content}
        done = {"status": "completed", "output": [message], "usage": self.usage()}
        return self.begun() | ({"status": "queued"} if self.request.get("background") else done)

    def begun(self) -> Json:
        return self.head | {"object": "response", "created_at": 1, "status": "in_progress", "output": [], "usage": None}

    def start(self) -> Iterator[Json]:
        yield {"type": "response.created", "response": self.begun()}

    def piece(self, text: str) -> Json:
        place = {"item_id": "a", "output_index": 0, "content_index": 0}
        return {"type": "response.output_text.delta", "delta": text, **place}

    def end(self) -> Iterator[Json]:
        yield {"type": "response.completed", "response": self.whole()}


class Messages(Chat):
    def usage(self) -> Json:
        answer = self.answer
        fresh = answer.input - answer.cached
        return {"input_tokens": fresh, "cache_read_input_tokens": answer.cached, "output_tokens": answer.output}

    def whole(self) -> Json:
        content = {"content": [{"type": "text", "text": self.text}], "stop_reason": "end_turn"}
        return self.head | {"type": "message", "role": "assistant", "usage": self.usage()} | content

    def start(self) -> Iterator[Json]:
        begun = {"content": [], "stop_reason": None, "usage": self.usage() | {"output_tokens": 1}}
        yield {"type": "message_start", "message": self.whole() | begun}
        yield {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}

    def piece(self, text: str) -> Json:
        return {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": text}}

    def end(self) -> Iterator[Json]:
        yield {"type": "content_block_stop", "index": 0}
        usage = {"output_tokens": self.answer.output}
        yield {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage}
        yield {"type": "message_stop"}


class Gemini(Chat):
    def usage(self) -> Json:
        answer = self.answer
        return {
            "promptTokenCount": answer.input,
            "cachedContentTokenCount": answer.cached,
            "candidatesTokenCount": answer.words,
            "thoughtsTokenCount": answer.reasoning,
            "totalTokenCount": answer.input + answer.output,
        }

    def whole(self) -> Json:
        return self.part(self.text, finishReason="STOP") | {"usageMetadata": self.usage()}

    def piece(self, text: str) -> Json:
        return self.part(text)

    def end(self) -> Iterator[Json]:
        yield self.part("", finishReason="STOP") | {"usageMetadata": self.usage()}

    def part(self, text: str, **more: str) -> Json:
        return {"candidates": [{"index": 0, "content": {"role": "model", "parts": [{"text": text}]}, **more}]}


class Embeddings(Chat):
    def whole(self) -> Json:
        self.answer.words = self.answer.reasoning = self.answer.cached = 0
        usage = {"prompt_tokens": self.answer.input, "total_tokens": self.answer.input}
        return self.head | {"data": [{"index": 0, "object": "embedding", "embedding": [0.5]}], "usage": usage}


class Images(Responses):
    def whole(self) -> Json:
        self.answer.cached = 0
        details = {"input_tokens_details": {"text_tokens": self.answer.input, "image_tokens": 0}}
        totals = {name: value for name, value in self.usage().items() if "details" not in name}
        return {"created": 1, "data": [{"b64_json": "AAAA"}], "usage": totals | details}


#: By the end of the path.
FORMATS: dict[str, type[Chat]] = {
    "/chat/completions": Chat,
    "/completions": Text,
    "/responses": Responses,
    "/responses/compact": Responses,
    "/messages": Messages,
    "enerateContent": Gemini,
    "/embeddings": Embeddings,
    "/images/generations": Images,
}
