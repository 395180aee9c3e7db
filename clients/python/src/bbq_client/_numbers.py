"""Reads JSON's numbers without changing them; see "Numbers" in docs/reference/tasks.md."""

import math
import sys
from decimal import Decimal, InvalidOperation


def parse_fraction(text: str) -> float | Decimal:
    """A number with a point or an exponent: a float if one holds it. Raises ValueError if no Decimal does."""
    number = float(text)
    is_short = len(text) <= sys.float_info.dig and "e" not in text and "E" not in text
    if is_short or repr(number) == text:
        return number
    try:
        exact = Decimal(text)
    except InvalidOperation:
        raise ValueError(f"the number {text[:40]} is out of range; send it as a string") from None
    return number if holds(number, exact) else exact


def parse_integer(text: str) -> int | float:
    """Go and JavaScript write the float -0.0 as `-0`."""
    return -0.0 if text == "-0" else int(text)


def to_float(exact: int | Decimal) -> float | None:
    """None if no float holds the number."""
    written = Decimal(exact)
    return number if holds(number := float(written), written) else None


def holds(number: float, exact: Decimal) -> bool:
    """Whether `exact` is a way to write `number`: in its shortest form, or rounded to as many digits."""
    if not math.isfinite(number):
        return False
    digits = len(exact.as_tuple().digits)
    return exact == Decimal(repr(number)) or exact == Decimal(f"{number:.{digits - 1}e}")
