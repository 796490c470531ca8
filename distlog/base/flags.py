"""Compares the flags that two nodes report."""

from collections.abc import Mapping


def differing_flags(one: Mapping[str, str], other: Mapping[str, str]) -> tuple[str, ...]:
    """Return the flags whose texts differ, sorted.  A flag that one node lacks counts as equal."""
    return tuple(flag for flag in sorted(one) if flag in other and one[flag] != other[flag])
