"""The example's price list, kept apart from its own arithmetic."""

import re

#: Cents for a million tokens.
CENTS = {
    "small": {b"input": 100, b"cached": 10, b"output": 500},
    "large": {b"input": 500, b"cached": 50, b"output": 2500},
}


def micros_of(model: str, events: bytes | bytearray) -> int:
    """What the tokens that these events name cost, in millionths of a dollar, rounded up."""
    counts = re.findall(rb'"(input|cached|output)": (\d+)[,}]', bytes(events))
    return -(-sum(CENTS[model][kind] * int(count) for kind, count in counts) // 100)
