"""What tokens cost. Quorate counts whole numbers, so money is in millionths of a dollar."""

import math
from decimal import Decimal
from typing import NamedTuple

MICROS_PER_CENT = 10_000


class Price(NamedTuple):
    """In dollars for a million tokens, which is also millionths of a dollar for one."""

    input: Decimal
    cached: Decimal
    output: Decimal


PRICES = {
    "small": Price(input=Decimal("1.00"), cached=Decimal("0.10"), output=Decimal("5.00")),
    "large": Price(input=Decimal("5.00"), cached=Decimal("0.50"), output=Decimal("25.00")),
}


def micros(model: str, *, input: int, cached: int, output: int) -> int:
    """`input` is without the cached tokens. Give a call's totals, so that it is rounded up only once."""
    price = PRICES[model]
    return math.ceil(input * price.input + cached * price.cached + output * price.output)


def dollars(micros: int) -> str:
    return f"{Decimal(micros).scaleb(-6):f}"
