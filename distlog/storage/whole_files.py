"""Operations on whole files, for the directories of a node: read, replace, copy and move."""

import json
from collections.abc import Mapping
from contextlib import closing

from distlog.base.disk import Disk
from distlog.records.block import crc32c

FORMAT_NAME = "FORMAT"
LOCK_NAME = "LOCK"
RESERVE_NAME = "reserve"
BACKUP_PREFIX = "backup-"
TEMPORARY = ".tmp"
SMALL_SIZE_MAX = 1 << 20
COPY_SIZE = 1 << 20
# A key of a JSON file: the checksum of the other keys.
CHECKSUM_KEY = "crc32c"


def read_whole(disk: Disk, path: str) -> bytes:
    """Return the content of a file, however large it is."""
    with closing(disk.open(path, writable=False)) as file:
        return file.read_at(0, file.size())


def read_small(disk: Disk, path: str) -> bytes:
    """Return the content of a file, up to SMALL_SIZE_MAX bytes."""
    with closing(disk.open(path, writable=False)) as file:
        return file.read_at(0, SMALL_SIZE_MAX)


def replace_file(disk: Disk, directory: str, name: str, data: bytes) -> None:
    """Replace a whole file, durably.  A crash leaves the old content or the new one."""
    temporary = f"{directory}/{name}{TEMPORARY}"
    if disk.exists(temporary):
        disk.remove(temporary)
    with closing(disk.open(temporary, create=True)) as file:
        file.write_at(0, [data])
        file.sync()
    disk.rename(temporary, f"{directory}/{name}")
    disk.sync_directory(directory)


def replace_json(disk: Disk, directory: str, name: str, values: Mapping[str, object]) -> None:
    """Replace a file by a JSON object with its checksum, durably."""
    text = json.dumps({**values, CHECKSUM_KEY: json_checksum(values)}, indent=2, sort_keys=True)
    replace_file(disk, directory, name, f"{text}\n".encode())


def json_checksum(values: Mapping[str, object]) -> str:
    """Return the CRC-32C of a JSON object, as 8 hexadecimal digits.

    It covers the object's text without white space, and with sorted keys.
    """
    text = json.dumps(values, sort_keys=True, separators=(",", ":"))
    return f"{crc32c(text.encode()):08x}"


def empty_reserve(disk: Disk, directory: str) -> None:
    """Free the space of a directory's reserve, which may have taken the last byte of the disk.

    The file stays, because a node that cannot create it does not start.
    """
    path = f"{directory}/{RESERVE_NAME}"
    if disk.exists(path):
        with closing(disk.open(path)) as file:
            file.truncate(0)


def copy_file(disk: Disk, old: str, new: str, *, start: int = 0) -> None:
    """Copy a file if it exists, and sync the copy.  The caller syncs the new directory.

    The copy has a hole in place of the bytes before `start`.
    """
    if not disk.exists(old):
        return
    source = disk.open(old, writable=False)
    target = disk.open(new, create=True)
    try:
        for position in range(start, source.size(), COPY_SIZE):
            target.write_at(position, [source.read_at(position, COPY_SIZE)])
        target.sync()
    finally:
        source.close()
        target.close()


def move(disk: Disk, old: str, new: str) -> None:
    """Move a file or a directory if it exists, durably.  Both names must be on one file system."""
    if disk.exists(old):
        disk.rename(old, new)
        for path in (new, old):
            disk.sync_directory(path.rpartition("/")[0])
