"""Brings a data shard's copy of the schema registry to a controller that has refused the shard.

The copy may exceed a call, so it travels in pages, ahead of the group's registration request.
Each reply says how many bytes the controller has, so a repeated upload sends no page twice.
"""

import asyncio
import hashlib
from dataclasses import dataclass, field

import msgspec

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.shards.links import Links, Method, Origin
from distlog.cluster.transport.limits import MIB
from distlog.errors import InvalidRequest, Overloaded
from distlog.state.ids import SHARD_COUNT_MAX
from distlog.state.metadata.schema_metadata import whole_registry
from distlog.state.schemas import SchemaTable
from distlog.state.shards.records import Count

CALL_TIMEOUT_S = 5.0
PAGE_SIZE = MIB
# A larger registry would not fit into the entry that gives it to shard 0.
UPLOAD_SIZE_MAX = 48 * MIB
UPLOAD_COUNT_MAX = 2 * SHARD_COUNT_MAX
# The controller drops the upload of a group that has not called for this long.
UPLOAD_AGE_MAX_S = 15.0


class Page(msgspec.Struct, frozen=True):
    """A piece of an encoded `PutSchemas`."""

    # The SHA-256 of all pages.
    digest: bytes
    position: Count
    data: bytes


UPLOAD = Method("Schemas", Page, Count)


class EncodedRegistry:
    """A copy of the registry, ready to be sent."""

    def __init__(self, table: SchemaTable) -> None:
        # Both are empty for a registry that was never used.
        self.data = msgspec.msgpack.encode(whole_registry(table)) if table.is_used else b""
        self.digest = hashlib.sha256(self.data).digest() if self.data else b""

    async def upload(self, links: Links) -> None:
        """Send the pages that shard 0 lacks.  Raises DistlogError.

        If shard 0 drops pages meanwhile, the next upload sends them.
        """
        if not self.data:
            return
        held = await links.call(CONTROLLER, UPLOAD, Page(self.digest, 0, b""), CALL_TIMEOUT_S)
        for position in range(held, len(self.data), PAGE_SIZE):
            page = Page(self.digest, position, self.data[position : position + PAGE_SIZE])
            if await links.call(CONTROLLER, UPLOAD, page, CALL_TIMEOUT_S) <= position:
                return


@dataclass(slots=True)
class _Upload:
    digest: bytes
    data: bytearray = field(default_factory=bytearray)
    expiry: asyncio.TimerHandle | None = None


class SchemaUploads:
    """The controller's end of the uploads."""

    def __init__(self, links: Links) -> None:
        # By the cluster id of the group.
        self._uploads: dict[str, _Upload] = {}
        links.serve(UPLOAD, self._take_page, is_open=True)

    async def _take_page(self, origin: Origin, page: Page) -> int:
        group_id = origin.cluster_id
        if group_id not in self._uploads and len(self._uploads) >= UPLOAD_COUNT_MAX:
            raise Overloaded("groups that send their schemas", UPLOAD_COUNT_MAX)
        if page.position + len(page.data) > UPLOAD_SIZE_MAX:
            raise InvalidRequest("shard", f"its schemas exceed {UPLOAD_SIZE_MAX // MIB} MiB")
        upload = self._uploads.setdefault(group_id, _Upload(page.digest))
        if upload.expiry is not None:
            upload.expiry.cancel()
        loop = asyncio.get_running_loop()
        upload.expiry = loop.call_later(UPLOAD_AGE_MAX_S, self._uploads.pop, group_id)
        if upload.digest != page.digest:
            upload.digest = page.digest
            upload.data.clear()
        if page.position == len(upload.data):
            upload.data += page.data
        return len(upload.data)

    def find(self, group_id: str, digest: bytes) -> bytes | None:
        """Return the upload of a group with this digest; None if it is not complete."""
        upload = self._uploads.get(group_id)
        if upload is None or hashlib.sha256(upload.data).digest() != digest:
            return None
        return bytes(upload.data)
