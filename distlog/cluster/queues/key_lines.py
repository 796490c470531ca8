"""Lines up the unfinished jobs of an ordered queue by key, in one partition.

The first job of a line is its *head*, and the others are *blocked*.  A job without a key is a line
of its own.

    offsets   4 5 6 7 8 9         line of a:  4 7 8
    keys      a b - a a b         line of b:  5 9        heads: 4 5 6

Nothing here is replicated.  The log has the keys, and the position says which jobs are unfinished,
so each leader finds the same heads.

Invariants, which the dispatcher keeps
- The lines hold every unfinished record that the dispatcher has scanned, in the order of offsets.
- Only heads are delivered.
- A head leaves its line only when it is finished or trimmed, and has no lock.
- No limit stops a head.
"""

import struct

OFFSET = struct.Struct("<Q")
# A head takes about as much memory as this many blocked jobs.
HEAD_WEIGHT = 20


class KeyLines:
    """The unfinished jobs that a dispatcher has scanned.

    Keys can be large, so lines go by their hashes.  Two keys with one hash only share a line.
    """

    __slots__ = ("_blocked", "blocked_count", "heads")

    def __init__(self) -> None:
        # By offset: the hash of the head's key, or None.
        self.heads: dict[int, int | None] = {}
        # By that hash: the offsets behind the head.  A bytearray drops its start in constant time.
        self._blocked: dict[int, bytearray] = {}
        self.blocked_count = 0

    @property
    def weight(self) -> int:
        """The number that the limit of the look-ahead applies to (capacity.py)."""
        return HEAD_WEIGHT * len(self.heads) + self.blocked_count

    def add(self, offset: int, key: bytes | None) -> bool:
        """Add a job after all others, and tell whether it is a head."""
        if key is None:
            self.heads[offset] = None
            return True
        key_hash = hash(key)
        line = self._blocked.get(key_hash)
        if line is None:
            self.heads[offset] = key_hash
            self._blocked[key_hash] = bytearray()
            return True
        line += OFFSET.pack(offset)
        self.blocked_count += 1
        return False

    def pop(self, head: int) -> int | None:
        """Remove a head, and return the new head of its line; None if the line has ended."""
        key_hash = self.heads.pop(head)
        if key_hash is None:
            return None
        line = self._blocked[key_hash]
        if not line:
            del self._blocked[key_hash]
            return None
        successor: int = OFFSET.unpack_from(line)[0]
        del line[: OFFSET.size]
        self.blocked_count -= 1
        self.heads[successor] = key_hash
        return successor

    def heads_in(self, first: int, end: int) -> list[int]:
        """Return the heads in [first, end), in no particular order."""
        if end - first < len(self.heads):
            return [each for each in range(first, end) if each in self.heads]
        return [each for each in self.heads if first <= each < end]

    def blocking_heads(self) -> list[int]:
        """Return the heads that have a job behind them, in no particular order."""
        if not self.blocked_count:
            return []
        blocked = self._blocked
        return [head for head, each in self.heads.items() if each is not None and blocked[each]]

    def behind(self, head: int, within: range, count_max: int) -> list[int]:
        """Return those of the first `count_max` jobs behind a head that lie in a range."""
        key_hash = self.heads.get(head)
        if key_hash is None:
            return []
        found = []
        for (offset,) in OFFSET.iter_unpack(self._blocked[key_hash][: count_max * OFFSET.size]):
            if offset >= within.stop:
                break
            if offset >= within.start:
                found.append(offset)
        return found

    def count_behind(self, offset: int) -> int:
        """Return how many jobs a job blocks; 0 unless it is a head."""
        key_hash = self.heads.get(offset)
        return 0 if key_hash is None else len(self._blocked[key_hash]) // OFFSET.size
