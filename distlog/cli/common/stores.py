"""Shared code of the commands that use an object store."""

import contextlib
import os

from distlog.base.disk import RealDisk, RealFile
from distlog.base.object_store.interface import ObjectStore, RetryPolicy
from distlog.base.object_store.urls import URL_FORMS, open_store, parse_url
from distlog.cli.common.terminal import print_remark
from distlog.errors import DistlogError

URL_HELP = f"a directory, or {URL_FORMS} with credentials in the environment"
RETRY_S = 120.0


class OwnersDisk(RealDisk):
    """A disk on which root gives each new file and directory to the owner of its parent.

    Otherwise a command under `sudo` would lock the usual user of a store out of it.
    """

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> RealFile:
        file = super().open(path, create=create, writable=writable)
        if create:
            _give_to_owner(path, file.descriptor())
        return file

    def make_directory(self, path: str, *, durable: bool = True) -> None:
        if self.is_directory(path):
            return
        super().make_directory(path, durable=durable)
        with contextlib.suppress(OSError):
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            _give_to_owner(path, descriptor)
            os.close(descriptor)


def _give_to_owner(path: str, descriptor: int) -> None:
    if os.geteuid() == 0:
        # A network mount may refuse the change.  That mount then decides about the owner itself.
        with contextlib.suppress(OSError):
            parent = os.stat(os.path.dirname(path))
            os.fchown(descriptor, parent.st_uid, parent.st_gid)


def retry_policy_of_commands() -> RetryPolicy:
    """Return the retry policy of commands.  The policy prints each new reason for a retry."""
    printed: set[str] = set()

    def retrying(error: DistlogError) -> None:
        if str(error) not in printed:
            printed.add(str(error))
            print_remark(f"trying again: {error}")

    return RetryPolicy(RETRY_S, retrying)


def open_for_command(url: str, disk: RealDisk) -> ObjectStore:
    """Open a store that prints its retries and warnings."""
    return open_store(
        url, disk, os.environ, retry_policy=retry_policy_of_commands(), warn=print_remark
    )


def create_directory(url: str, verb: str = "back up") -> None:
    """Create the directory of a store, unless the store is a bucket.

    `verb` says what the command does, for the remark about a missing parent directory.
    """
    disk = RealDisk()
    path = parse_url(url)
    if isinstance(path, str):
        parent = os.path.dirname(os.path.abspath(path))
        lacked_parent = not disk.is_directory(parent)
        disk.make_directory(path)
        if lacked_parent:
            print_remark(
                f"created {parent}, which did not exist: if that place belongs to a volume, mount "
                f"it, and {verb} again"
            )
