"""Parses a placement: the value of the config `distlog.shards`, and of --default-shards."""

from distlog.errors import InvalidRequest
from distlog.state.ids import SHARD_COUNT_MAX

ALL = "all"


def parse_placement(text: str) -> tuple[int, ...] | None:
    """Return the sorted shards of a placement, or None for all.  Raises InvalidRequest."""
    if text.strip().lower() == ALL:
        return None
    numbers = {number.strip() for number in text.split(",")}
    if not numbers <= set(map(str, range(SHARD_COUNT_MAX))):
        problem = f"must be {ALL}, or numbers from 0 to {SHARD_COUNT_MAX - 1}, such as 2 or 1,2"
        raise InvalidRequest("shards", problem)
    return tuple(sorted(map(int, numbers)))
