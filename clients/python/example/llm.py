"""A stand-in for the model and its tokenizer. Each word is a token."""

import asyncio
from collections.abc import AsyncGenerator

#: The tokens of a whole answer.
LENGTHS = {"small": 20, "large": 4000}


def count_tokens(text: str) -> int:
    return len(text.split())


async def generate(model: str, prompt: str, max_tokens: int) -> AsyncGenerator[tuple[dict[str, str], dict[str, int]]]:
    """Gives events, each with the tokens that it adds. It repeats the prompt, and has all but its last line cached."""
    words, cached = prompt.split() or ["hello"], count_tokens(prompt.rpartition("\n")[0])
    yield {"type": "prompt"}, {"input": count_tokens(prompt) - cached, "cached": cached}
    for index in range(min(LENGTHS[model], max_tokens)):
        await asyncio.sleep(0.01)
        yield {"type": "text", "text": f"{words[index % len(words)]} "}, {"output": 1}
