"""The example, with a model that keeps a ledger as a provider does. That is in files, and so outlasts the process.

Each call has a file in the folder `LEDGER`, which the first word of its prompt names.
"""

import json
import os
from collections.abc import AsyncGenerator
from pathlib import Path

import llm
from app import app

__all__ = ["app"]

generate = llm.generate


async def recorded(model: str, prompt: str, max_tokens: int) -> AsyncGenerator[tuple[dict[str, str], dict[str, int]]]:
    with Path(os.environ["LEDGER"], prompt.split()[0]).open("ab", buffering=0) as ledger:
        async for piece, tokens in generate(model, prompt, max_tokens):
            ledger.write(json.dumps(tokens).encode())
            yield piece, tokens


llm.generate = recorded
