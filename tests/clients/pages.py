"""The blocks of code in the manual."""

import re

from support import HERE

DOCS = HERE.parents[1] / "docs"


def example(page: str, *words: str) -> str:
    blocks = re.findall(r"```\w+\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    (block,) = (block for block in blocks if all(word in block for word in words))
    return block
