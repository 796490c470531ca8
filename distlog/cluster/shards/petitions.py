"""How a group that shard 0 refuses asks to be accepted, or learns that it was retired.

A further shard sends these calls, and only to the addresses that it has for shard 0.  So a copy of
shard 0 that runs elsewhere, as in a drill, cannot take the shards over.
"""

from __future__ import annotations

import logging
import zlib
from contextlib import suppress

import msgspec

from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Links, Method, Origin
from distlog.cluster.shards.polls import Poll
from distlog.cluster.transport.limits import CALL_SIZE_MAX, MIB
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError, InvalidRequest
from distlog.state.catalogue import image_for
from distlog.state.commands import Retire
from distlog.state.replacement import Applicant
from distlog.state.shards.orders import Change, Count, Lineage

logger = logging.getLogger("distlog.consensus.shards")

CALL_TIMEOUT_S = 5.0
# A catalogue must fit the entry of `ReplaceShards`, and compressed, a call.  Both have other parts.
CATALOGUE_SIZE_MAX = 44 * MIB
PACKED_SIZE_MAX = CALL_SIZE_MAX - 4 * MIB


class Petition(msgspec.Struct, frozen=True):
    """All that `distlog shard replace` must know about a group."""

    group: Applicant
    poll: Poll
    lineage: Lineage
    # Its catalogue, from `_pack`, which is decoded only for a plan.
    catalogue: bytes
    version: Count
    # The newest partition that it has ever heard of.
    newest_id: Count
    level: Count
    # Partition id -> start offset.
    starts: dict[Count, Count]

    def unpack_catalogue(self) -> bytes:
        """Return the encoded changes of the catalogue.  Raises InvalidRequest and ValueError."""
        if not self.catalogue:
            problem = (
                f"the catalogue of shard {self.group.info.number} is too large for this command "
                f"(over {CATALOGUE_SIZE_MAX // MIB} MiB, or {PACKED_SIZE_MAX // MIB} MiB "
                "compressed): restore all shards from one backup"
            )
            raise InvalidRequest("shard", problem)
        try:
            return zlib.decompressobj().decompress(self.catalogue, CATALOGUE_SIZE_MAX)
        except zlib.error as error:
            raise ValueError(str(error)) from None


ASK_LINEAGE = Method("Lineage", type(None), Lineage)
PETITION = Method("Petition", Petition, type(None))


class Petitioner:
    """Sends the calls of one group, on its leader."""

    def __init__(self, attachment: Attachment, writes: Writes, links: Links) -> None:
        self._attachment = attachment
        self._writes = writes
        self._links = links
        # The packed catalogue, and the number of the last order in it.
        self._catalogue = _pack(())
        self._catalogue_number = 0
        links.serve(ASK_LINEAGE, self._answer_lineage, is_open=True)

    async def _answer_lineage(self, _origin: Origin, _request: None) -> Lineage:
        return self._attachment.state.shards.lineage

    async def ask_lineage(self, shard: int) -> Lineage:
        """Return the lineage that another shard knows.  Retire this group if it says so."""
        lineage = await self._links.call(shard, ASK_LINEAGE, None, CALL_TIMEOUT_S)
        own_id = self._attachment.replica.configuration.cluster_id
        if own_id in lineage.retired_ids:
            logger.error("this group was replaced or removed: stop its nodes group=%s", own_id)
            await self._writes.propose_as_leader(Retire(own_id))
        return lineage

    async def petition(self, poll: Poll) -> None:
        """Describe this group to shard 0, which has refused its poll.  Raises nothing."""
        # The next refusal leads to another attempt.
        with suppress(DistlogError):
            lineage = await self.ask_lineage(0)
            # A deposed leader would describe an old state.
            await self._attachment.replica.reads.wait()
            # The catalogue has the keys of users, which another cluster must not get.
            if lineage.may_continue(self._attachment.state.shards.lineage):
                await self._links.call(0, PETITION, self._petition(poll), CALL_TIMEOUT_S)

    def _petition(self, poll: Poll) -> Petition:
        state = self._attachment.state
        table = state.shards
        if table.by_number and table.obeyed != self._catalogue_number:
            self._catalogue = _pack(image_for(state, 0).changes)
            self._catalogue_number = table.obeyed
        is_new = not table.binds(poll.info.number, poll.info.cluster_id)
        partitions = state.partitions() if is_new else ()
        rows = state.transactions.open_rows()
        group = Applicant(
            info=poll.info,
            is_new=is_new,
            obeyed=table.obeyed,
            checksum=table.checksum,
            ends={each.partition_id: each.log.next_offset for each in partitions},
            copies=tuple(
                (row.transactional_id, row.producer_id, row.number, row.began_ms) for row in rows
            ),
        )
        return Petition(
            group=group,
            poll=poll,
            lineage=table.lineage,
            catalogue=self._catalogue,
            version=table.version,
            newest_id=table.newest_id,
            level=state.level,
            starts={each.partition_id: each.start_offset for each in state.partitions()},
        )


def _pack(changes: tuple[Change, ...]) -> bytes:
    """Encode and compress the changes of an image.  Return no bytes if they are too large."""
    encoded = msgspec.msgpack.encode(changes)
    if len(encoded) > CATALOGUE_SIZE_MAX:
        return b""
    packed = zlib.compress(encoded, zlib.Z_BEST_SPEED)
    return packed if len(packed) <= PACKED_SIZE_MAX else b""
