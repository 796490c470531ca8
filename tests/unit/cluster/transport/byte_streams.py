"""Splits and damages the bytes of a connection."""

import random
from itertools import pairwise


def cut(data: bytes, places: list[int]) -> list[bytes]:
    """Cut `data` at the given places, in whatever order they come."""
    borders = [0, *sorted(place % (len(data) + 1) for place in places), len(data)]
    return [data[i:j] for i, j in pairwise(borders)]


INTERESTING = (
    b"\x00",
    b"\x7f",
    b"\x80",
    b"\xff",
    b"\xc1",
    b"\xdf\xff\xff\xff\xff",
    b"\xdb\xff\xff",
)


def mutated(data: bytes, source: random.Random) -> bytes:
    """Return `data` with one to four places flipped, replaced, cut out, doubled or filled."""
    result = bytearray(data)
    for _ in range(source.randint(1, 4)):
        place = source.randrange(len(result) + 1)
        end = min(len(result), place + source.randint(0, 12))
        kind = source.randrange(5)
        if kind == 0 and place < len(result):
            result[place] ^= 1 << source.randrange(8)
        elif kind == 1:
            result[place:end] = source.randbytes(end - place)
        elif kind == 2:
            del result[place:end]
        elif kind == 3:
            result[place:place] = result[place:end]
        else:
            result[place:end] = source.choice(INTERESTING)
    return bytes(result)
