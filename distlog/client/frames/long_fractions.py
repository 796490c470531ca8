"""Finds long fractions: JSON numbers with a fraction that a float would round.

Programs print a float with up to 17 digits, so a number of up to 17 digits means the nearest float.
A longer number means a float only if it has exactly that float's digits.  Otherwise it is a
decimal, for example from a database.

Large amounts are also checked if they have fewer digits, because a float would lose their cents.
Checking all numbers of 16 or 17 digits would send nearly every column of floats down the slow path.
"""

from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from typing import Any

import numpy as np
from numpy.typing import NDArray

Octets = NDArray[np.uint8]
# A set of byte positions, as a bitmap with one bit for each byte.
Bitmap = NDArray[np.uint64]

FLOAT_DIGIT_COUNT = 17
LARGE_DIGIT_COUNT_MIN = 14
LARGE_MIN = 10.0 ** (LARGE_DIGIT_COUNT_MIN - 1)
LARGE_END = 10.0**FLOAT_DIGIT_COUNT
UNROUNDED = Context(prec=MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)
# Eight booleans that are all true.
ALL_TRUE = 0x0101_0101_0101_0101
# NumPy searches this many bytes at once: larger arrays leave the cache, smaller ones add calls.
PART_SIZE = 1 << 20
# Neighbouring parts overlap by this many bytes, more than any pattern of the search has.
OVERLAP_SIZE = 64


def is_long_fraction(number: Decimal) -> bool:
    """Tell whether a JSON number has digits that its float lacks."""
    if len(str(number)) < FLOAT_DIGIT_COUNT - 1 or not number.is_finite():
        return False
    nearest = float(number)
    if number == Decimal(repr(nearest)):
        return False
    digit_count = len(number.normalize(UNROUNDED).as_tuple().digits)
    if digit_count <= FLOAT_DIGIT_COUNT and not LARGE_MIN <= abs(nearest) < LARGE_END:
        return False
    return Context(prec=digit_count).create_decimal_from_float(nearest) != number


def has_large_amount(floats: NDArray[np.floating[Any]]) -> bool:
    """Tell whether a parsed float may come from a long fraction of only 16 or 17 digits."""
    sizes = np.abs(floats)
    return bool(((sizes >= LARGE_MIN) & (sizes < LARGE_END)).any())


def may_have_long_fraction(text: Any) -> bool:
    """Tell quickly whether a buffer of JSON may contain a long fraction.

    The search looks for two patterns:
    - more than 17 digits from the first non-zero digit on, with a point or an exponent;
    - 14 digits before a point.

    It misses a large amount with an exponent, which only `has_large_amount` finds.
    It uses bitmaps, because a regular expression is much slower.
    """
    octets = np.frombuffer(text, np.uint8)
    return any(
        _has_many_digits(octets[start : start + PART_SIZE + OVERLAP_SIZE])
        for start in range(0, len(octets), PART_SIZE)
    )


def _has_many_digits(octets: Octets) -> bool:
    if not _has_eight_numerals(octets):
        return False
    count = FLOAT_DIGIT_COUNT + 1
    # The subtraction wraps around, so bytes below "0" become large.
    digits = _bitmap(octets - ord("0") <= 9)
    points = _bitmap(octets == ord("."))
    zeros = _bitmap(octets == ord("0"))
    if (_run_starts(digits, LARGE_DIGIT_COUNT_MIN) & _earlier(points, LARGE_DIGIT_COUNT_MIN)).any():
        return True
    runs = _run_starts(digits, count)
    # The point lies among the digits.
    if (digits & ~zeros & ~runs & _run_starts(digits | points, count + 1)).any():
        return True
    if not runs.any():
        return False
    # The point lies before the digits, perhaps with zeros in between.
    starts = points
    for _ in range(count):
        starts = _later(starts)
        if (starts & runs & ~zeros).any():
            return True
        starts &= zeros
        if not starts.any():
            break
    else:
        return True
    # The point or the exponent lies after the digits.
    marks = points | _bitmap(octets | 0x20 == ord("e"))
    return bool((runs & _earlier(marks, count)).any())


def _has_eight_numerals(octets: Octets) -> bool:
    """Tell whether any aligned 8 bytes are all digits or points, as in every run of 15 numerals."""
    aligned = octets[: len(octets) // 8 * 8]
    is_numeral = aligned - ord(".") <= ord("9") - ord(".")
    return bool((is_numeral.view(np.uint64) == ALL_TRUE).any())


def _bitmap(flags: NDArray[np.bool_]) -> Bitmap:
    packed = np.packbits(flags, bitorder="little")
    return np.concatenate([packed, np.zeros(-len(packed) % 8, np.uint8)]).view("<u8")


def _run_starts(bitmap: Bitmap, count: int) -> Bitmap:
    """Return the positions at which a run of `count` consecutive members of the set begins."""
    length = 1
    while length < count:
        step = min(length, count - length)
        bitmap = bitmap & _earlier(bitmap, step)
        length += step
    return bitmap


def _earlier(bitmap: Bitmap, count: int) -> Bitmap:
    """Return the set with each position moved `count` bytes towards the start."""
    moved: Bitmap = bitmap >> np.uint64(count)
    moved[:-1] |= bitmap[1:] << (64 - count)
    return moved


def _later(bitmap: Bitmap) -> Bitmap:
    """Return the set with each position moved one byte towards the end."""
    moved: Bitmap = bitmap << np.uint64(1)
    moved[1:] |= bitmap[:-1] >> 63
    return moved
