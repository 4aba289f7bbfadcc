"""How many tokens a call to LiteLLM may use, in any provider's format. No request makes this fail."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from .protocol import Json

#: LiteLLM's call types that write tokens. Others use only their input, unless they name a limit on their output.
WRITES = re.compile(r"completion|responses|messages|generate_content|interaction|^_arealtime")
#: Those that manage what is stored. LiteLLM may log the usage of what they fetch, each time.
MANAGES = re.compile(r"(^a?|_)(get|list|retrieve|delete|cancel|status|update|file)(_|$)|video_content")
#: Those that carry a provider's own request, of any kind.
PASSES_THROUGH = re.compile(r"pass_?through")

CONVERSATIONS = ("messages", "contents", "input", "prompt")
PROMPTS = (*CONVERSATIONS, "system", "instructions", "systemInstruction", "system_instruction", "suffix")
SEARCHES = ("query", "documents")
#: A model reads these as JSON, with their keys.
SCHEMAS = ("tools", "functions", "toolConfig", "response_format", "output_config", "output_format", "text")
#: Where Gemini and Bedrock have their settings, and LiteLLM a request that it passes on.
NESTS = ("generationConfig", "generation_config", "config", "inferenceConfig", "extra_body", "data", "json")
OUTPUT_LIMITS = ("max_completion_tokens", "max_tokens", "max_output_tokens", "maxOutputTokens", "maxTokens")
CHOICES = ("best_of", "n", "candidateCount", "candidate_count")

#: The keys that hold a picture, a sound, a video or a file. Its bytes say little about its tokens.
MEDIA = re.compile(r"(image|video|audio|file)_url|input_audio|file_id|(file|inline)(_d|D)ata|bytes")
MEDIA_TYPES = ("base64", "url", "image", "audio", "video", "image_generation_call")
MEDIA_TOKENS = 800
#: The keys that a model does not read as text.
UNREAD = ("type", "cache_control", "encrypted_content", "signature", "thoughtSignature", "thought_signatures")
MESSAGE_TOKENS = 3
#: Of a longer text than these samples together, only they are counted.
SAMPLES, SAMPLE_LENGTH = 32, 1024
TOKENS_MAX = 10**9


class Estimate(NamedTuple):
    """The most that each model of a call may use."""

    input: int = 0
    output: int = 0
    #: Whether the prompt is written to the provider's cache, which costs more.
    is_cached: bool = False
    #: For models that are not priced by the token.
    answers: int = 0
    characters: int = 0
    seconds: int = 0


def of(request: Json, call_type: str, default_output: int, count: Callable[[str], int]) -> Estimate:
    """`count` is a tokenizer."""
    if MANAGES.search(call_type):
        return Estimate()
    parts = [request, *(nest for name in NESTS if isinstance(nest := request.get(name), dict))]
    converses = PASSES_THROUGH.search(call_type) and _values(parts, CONVERSATIONS)
    output = _most(parts, OUTPUT_LIMITS) or (default_output if converses or WRITES.search(call_type) else 0)
    answers = (_most(parts, CHOICES) or 1) * _prompt_count(request)
    text, others, is_cached = _prompt(parts)
    prompt, output = min(others + text_tokens(text, count), TOKENS_MAX), min(output * answers, TOKENS_MAX)
    return Estimate(prompt, output, is_cached, answers, len(text), _most(parts, ("seconds",)) or 1)


def model_count(request: Json, call_type: str) -> int:
    """`"model": "a,b"` asks both."""
    return str(request.get("model")).count(",") + 1 if call_type == "acompletion" else 1


def _prompt_count(request: Json) -> int:
    """Each of a list of prompts, or of conversations, gets its own answer."""
    prompts = request.get("prompt") or request.get("messages")
    return max(sum(isinstance(one, str | list) for one in prompts), 1) if isinstance(prompts, list) else 1


def _prompt(parts: list[Json]) -> tuple[str, int, bool]:
    """Its text, the tokens of all else, and whether it asks to be cached."""
    texts, others, unseen = [], 0, _values(parts, PROMPTS + SEARCHES)
    is_cached = bool(_values(parts, ("cache_control",)))
    for schema in _values(parts, SCHEMAS):
        with suppress(TypeError, ValueError, RecursionError):
            texts.append(json.dumps(schema, ensure_ascii=False, separators=(",", ":")))
    while unseen:
        match unseen.pop():
            case str(text):
                texts.append(text)
            case int() | float():
                others += 1
            case list(items):
                unseen += items
            case dict(fields) if _is_media(fields):
                others += MEDIA_TOKENS
                unseen += (fields.get("text"), fields.get("content"))
            case dict(fields):
                others += MESSAGE_TOKENS if "role" in fields else 0
                is_cached |= "cache_control" in fields
                unseen += (value for name, value in fields.items() if name not in UNREAD)
    return "\n".join(texts), others, is_cached


def _is_media(fields: Json) -> bool:
    return fields.get("type") in MEDIA_TYPES or any(
        value and MEDIA.fullmatch(str(key)) for key, value in fields.items()
    )


def text_tokens(text: str, count: Callable[[str], int]) -> int:
    step = max(len(text) // SAMPLES, SAMPLE_LENGTH)
    samples = [text[start : start + SAMPLE_LENGTH] for start in range(0, len(text), step)]
    try:
        return max(sum(map(count, samples)), 0) * len(text) // max(sum(map(len, samples)), 1)
    except Exception:
        # A tokenizer may refuse a text that the provider takes.
        return len(text) // 3


def _values(parts: list[Json], names: tuple[str, ...]) -> list[object]:
    return [value for name in names for part in parts if (value := part.get(name))]


def _most(parts: list[Json], names: tuple[str, ...]) -> int:
    """The highest number in these fields, since a provider may heed any. It also takes `100.0` and `"100"`."""
    most = 0
    for value in _values(parts, names):
        with suppress(ValueError, OverflowError):
            if isinstance(value, int | float | str):
                most = max(most, int(float(value)))
    return min(most, TOKENS_MAX)
