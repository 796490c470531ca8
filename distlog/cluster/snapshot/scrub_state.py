"""The file `scrub.json`, with which a scrub continues after a restart."""

from contextlib import suppress

import msgspec

from distlog.base.disk import Disk
from distlog.errors import DistlogError
from distlog.storage.whole_files import CHECKSUM_KEY, json_checksum, read_small, replace_json

SCRUB_NAME = "scrub.json"
# The id of a log, and an offset in it.
LogOffset = tuple[int, int]


class ScrubState(msgspec.Struct, frozen=True):
    """The work that a scrub has left."""

    # Where the running pass continues; None between two passes.
    cursor: LogOffset | None = None
    # The beginnings of the damaged segments.
    damaged: tuple[LogOffset, ...] = ()


def read_scrub_state(disk: Disk, directory: str) -> ScrubState:
    """Return the stored state, or the state without work if the file is unusable.  Blocks."""
    path = f"{directory}/{SCRUB_NAME}"
    with suppress(DistlogError):
        if disk.exists(path):
            return decode_scrub_state(read_small(disk, path))
    return ScrubState()


def decode_scrub_state(data: bytes) -> ScrubState:
    with suppress(ValueError, RecursionError, msgspec.MsgspecError):
        values = msgspec.json.decode(data, type=dict[str, object])
        checksum = values.pop(CHECKSUM_KEY, None)
        if checksum == json_checksum(values):
            return msgspec.convert(values, ScrubState)
    return ScrubState()


def write_scrub_state(disk: Disk, directory: str, state: ScrubState) -> None:
    """Replace the file, durably.  Blocks."""
    replace_json(disk, directory, SCRUB_NAME, msgspec.structs.asdict(state))
