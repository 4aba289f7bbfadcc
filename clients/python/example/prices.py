"""What tokens cost. Quorate counts whole numbers, so money is in millionths of a dollar."""

import math
from decimal import Decimal

MICROS_PER_CENT = 10_000
#: In dollars for a million tokens, which is also millionths of a dollar for one.
PRICES = {
    "small": {"input": Decimal("1.00"), "cached": Decimal("0.10"), "output": Decimal("5.00")},
    "large": {"input": Decimal("5.00"), "cached": Decimal("0.50"), "output": Decimal("25.00")},
}


def micros(model: str, **tokens: int) -> int:
    """`input` is without the cached tokens. Give a call's totals, so that it is rounded up only once."""
    return math.ceil(sum(count * PRICES[model][kind] for kind, count in tokens.items()))


def dollars(micros: int) -> str:
    return f"{Decimal(micros).scaleb(-6):f}"
