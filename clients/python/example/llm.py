"""A stand-in for the model and its tokenizer. Each word is a token."""

import asyncio
from collections.abc import AsyncGenerator

#: The tokens of a whole answer.
LENGTHS = {"small": 20, "large": 4000}


def count_tokens(text: str) -> int:
    return len(text.split())


def cached_tokens(prompt: str) -> int:
    """A real model tells this when it begins. Here it is all but the last line, like the earlier turns of a chat."""
    return count_tokens(prompt.rpartition("\n")[0])


async def generate(model: str, prompt: str, max_tokens: int) -> AsyncGenerator[tuple[str, int]]:
    """Gives pieces of text, each with its number of tokens. It repeats the prompt."""
    words = prompt.split() or ["hello"]
    for index in range(min(LENGTHS[model], max_tokens)):
        await asyncio.sleep(0.01)
        yield f"{words[index % len(words)]} ", 1
