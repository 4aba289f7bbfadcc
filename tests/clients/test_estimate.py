"""The estimate of a call to LiteLLM, with a tokenizer that counts four characters as a token."""

import random

import pytest
from quorate import estimate
from quorate.written import Written

WORDS, BYTES = "cat " * 20_000, "QUJD" * 50_000


def tokens(request: dict[str, object], call_type: str = "acompletion") -> int:
    most = estimate.of(request, call_type, 100, lambda text: len(text) // 4)
    return most.input + most.output


@pytest.mark.parametrize(
    "fields",
    [
        {"system": [{"type": "text", "text": WORDS}]},
        {"instructions": WORDS},
        {"tools": [{"name": "a", "description": WORDS}]},
        {"config": {"systemInstruction": {"parts": [{"text": WORDS}]}}},
        {"messages": [{"tool_calls": [{"type": "custom", "custom": {"input": WORDS}}]}]},
        {"messages": [{"content": [{"type": "server_tool_use", "input": {"query": WORDS}}]}]},
        {"messages": [{"content": [{"type": "document", "source": {"type": "text", "data": WORDS}}]}]},
        {"prompt": [7] * 20_000},
        {"prompt": ["a", "b"], "n": 2, "max_tokens": "5000"},
        {"max_completion_tokens": 1, "extra_body": {"max_tokens": 20_000}},
        {"generationConfig": {"maxOutputTokens": 2e4}},
    ],
)
def test_tokens_count_wherever_they_are(fields: dict[str, object]) -> None:
    assert 20_000 <= tokens(fields) <= 20_200


@pytest.mark.parametrize(
    "part",
    [
        {"type": "input_image", "image_url": f"data:image/png;base64,{BYTES}"},
        {"type": "video_url", "video_url": {"url": BYTES}},
        {"type": "input_audio", "input_audio": {"data": BYTES}},
        {"type": "document", "source": {"type": "base64", "data": BYTES}},
        {"type": "file", "file": {"file_data": BYTES}},
        {"inlineData": {"data": BYTES}},
        {"image": {"source": {"bytes": BYTES}}},
    ],
)
def test_bytes_are_not_words(part: dict[str, object]) -> None:
    assert tokens({"input": [{"content": [part]}]}) == 900


@pytest.mark.parametrize(
    ("call_types", "expected"),
    [
        ("atext_completion aresponses acompact_responses anthropic_messages agenerate_content_stream _arealtime", 101),
        ("acreate_interaction _aresponses_websocket pass_through_endpoint allm_passthrough_route", 101),
        ("aembedding rerank moderation aspeech transcription image_generation aocr asearch call_mcp_tool", 1),
        ("aget_responses acancel_responses aretrieve_batch acreate_file afile_content avideo_status avideo_list", 0),
    ],
)
def test_only_a_call_that_writes_gets_the_default_output(call_types: str, expected: int) -> None:
    assert {tokens({"input": "word"}, call_type) for call_type in call_types.split()} == {expected}


def test_no_request_and_no_tokenizer_fails_it() -> None:
    chance = random.Random(1)
    keys = [
        *estimate.PROMPTS,
        *estimate.SCHEMAS,
        *estimate.NESTS,
        *estimate.OUTPUT_LIMITS,
        "n",
        "type",
        "model",
        "role",
    ]

    def value(depth: int) -> object:
        if depth == 0 or chance.random() < 0.3:
            return chance.choice([None, True, -1, 10**400, float("inf"), float("nan"), "", "a,b", "\ud800", b"a"])
        return [value(depth - 1), value(depth - 1)] if chance.random() < 0.5 else fields(depth - 1)

    def fields(depth: int) -> dict[str, object]:
        return {key: value(depth) for key in chance.sample(keys, 4)}

    for _ in range(1000):
        most = estimate.of(fields(3), "acompletion", 100, int)
        assert 0 <= most.input <= estimate.TOKENS_MAX and 0 < most.output <= estimate.TOKENS_MAX


def test_a_stream_without_events_tells_its_usage_in_its_tail() -> None:
    part = '{"text": "\\"usage\\": {\\"input_tokens\\": 99}", "usageMetadata": {\n"promptTokenCount": 4, %s}}'
    stream, written = f"""[{part % '"a": 1'},{" " * 50_000}{part % '"candidatesTokenCount": 7'}]""".encode(), Written()
    for start in range(0, len(stream), 7):
        written.note(stream[start : start + 7])
    assert not written.is_readable and written.usage_in_the_tail() == (4, 7, 0, 0)
