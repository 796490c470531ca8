"""The ways in which a node can be full, in the words of errors, logs and `distlog doctor`."""

from typing import NamedTuple


class Shortage(NamedTuple):
    """The resource that a full node lacks, and the remedy outside distlog."""

    resource: str
    remedy: str
    # Whether deleting records ends the shortage too.
    is_of_records: bool = True


# By cause.  The causes appear in `StorageFull`, in replies to the leader, and in a node's status.
SHORTAGES = {
    "bytes": Shortage("space", "free space on that file system"),
    "inodes": Shortage("inodes", "remove files on that file system (see `df -i`)"),
    "quota": Shortage("disk quota", "raise the quota, or remove files that count against it"),
    "journal": Shortage(
        "space on the journal's disk",
        "free space there, or lower --journal-size-max",
        is_of_records=False,
    ),
    "descriptors": Shortage(
        "file descriptors", "raise the limit of open files (prlimit --nofile)", is_of_records=False
    ),
}
DELETE_RECORDS = (
    "remove records with `distlog topic delete`, `distlog topic trim` or "
    "`distlog topic configure --retention-size`"
)


def shortage_of(cause: str) -> Shortage:
    """Return the words for a cause.  Newer nodes may name other causes."""
    return SHORTAGES.get(cause, SHORTAGES["bytes"])
