"""The tokens that an answer says it has used, in any provider's format. No answer makes this fail."""

from typing import Any, NamedTuple, Self

from .estimate import TOKENS_MAX

#: Where an answer or an event of a stream has its usage.
PLACES = ("usage", "usageMetadata", "message.usage", "response.usage")
INPUT = ("prompt_tokens", "input_tokens", "promptTokenCount", "inputTokens")
OUTPUT = ("completion_tokens", "output_tokens", "candidatesTokenCount", "outputTokens")
#: OpenAI and Gemini count these as a part of the input.
CACHED = ("prompt_tokens_details.cached_tokens", "input_tokens_details.cached_tokens", "cachedContentTokenCount")
#: Anthropic and Bedrock count these beside the input.
CACHE_READS = ("cache_read_input_tokens", "cacheReadInputTokens")
CACHE_WRITES = ("cache_creation_input_tokens", "cacheWriteInputTokens")


class Usage(NamedTuple):
    #: With the tokens that were read from the cache, or written to it.
    input: int = 0
    #: With reasoning.
    output: int = 0
    cache_read: int = 0
    cache_written: int = 0

    @property
    def total(self) -> int:
        return self.input + self.output

    @classmethod
    def of(cls, answer: object) -> Self:
        usage = next(filter(None, (field(answer, place) for place in PLACES)), None)
        if usage is None:
            return cls()
        read, written = _number(usage, CACHE_READS), _number(usage, CACHE_WRITES)
        # LiteLLM's own format has both spellings, and counts as OpenAI does.
        beside = 0 if field(usage, "prompt_tokens") else read + written
        output = _number(usage, OUTPUT) + _number(usage, ("thoughtsTokenCount",))
        return cls(_number(usage, INPUT) + beside, output, _number(usage, CACHED) or read, written)

    def merged(self, other: "Usage") -> "Usage":
        """A stream tells its usage in parts, each as a running total."""
        return Usage(*map(max, self, other))


def field(holder: object, path: str) -> Any:
    """The value at a dotted path through dictionaries and objects, or `None`."""
    for name in path.split("."):
        holder = holder.get(name) if isinstance(holder, dict) else getattr(holder, name, None)
    return holder


def _number(usage: object, paths: tuple[str, ...]) -> int:
    values = (field(usage, path) for path in paths)
    return next((min(value, TOKENS_MAX) for value in values if isinstance(value, int) and value > 0), 0)
