"""The calls of a group that shard 0 refuses: it asks to be accepted, or learns that it is retired.

A data shard sends these calls, and only to the addresses that it has for shard 0.  So a copy of
shard 0 that runs elsewhere, as in a drill, cannot take the shards over.
"""

import logging
import zlib
from contextlib import suppress
from typing import Annotated

import msgspec

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.holdings import Holdings, holdings_of
from distlog.cluster.shards.links import Links, Method, Origin
from distlog.cluster.shards.polls import Poll
from distlog.cluster.shards.schema_uploads import EncodedRegistry, SchemaUploads
from distlog.cluster.transport.handshake import VOTER_COUNT_MAX, NameOrNone
from distlog.cluster.transport.limits import CALL_SIZE_MAX, MIB
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError, InvalidRequest
from distlog.state.commands import Retire
from distlog.state.ids import SHARD_COUNT_MAX
from distlog.state.metadata.changes import image_for
from distlog.state.metadata.replacement import Registrant
from distlog.state.schemas import SchemaTable
from distlog.state.shards.records import Change, ClusterIdentity, Count
from distlog.state.tables import State

logger = logging.getLogger("distlog.consensus.shards")

CALL_TIMEOUT_S = 5.0
ADDRESS_COUNT_MAX = SHARD_COUNT_MAX * VOTER_COUNT_MAX
# The metadata must fit into the entry of `ReplaceShards`, and the compressed metadata must fit into
# a call.  Both limits leave room for the other fields.
METADATA_SIZE_MAX = 44 * MIB
PACKED_SIZE_MAX = CALL_SIZE_MAX - 4 * MIB


class RegistrationRequest(msgspec.Struct, frozen=True):
    """All that `distlog shard replace` must know about a group."""

    group: Registrant
    poll: Poll
    identity: ClusterIdentity = msgspec.field(name="lineage")
    # The group's cluster metadata, as `_pack` returns it.  Shard 0 decodes it only to make a plan.
    metadata: bytes = msgspec.field(name="catalogue")
    version: Count
    # The id of the newest partition that the group has ever known.
    newest_id: Count
    level: Count
    # Partition id -> start offset.
    starts: dict[Count, Count]
    # The digest of the group's copy of the schema registry; empty without a copy.  The group
    # uploads that copy before this request.
    schemas_digest: bytes = b""
    # Only a new group sets this: partition id -> the offset below which no offset was reused.
    safe_ends: dict[Count, Count] | None = None
    # The shard epoch of its controller.
    controller_epoch: Count = 0
    # The client addresses of the other shards' nodes, as far as it knows them.
    addresses: Annotated[tuple[NameOrNone, ...], msgspec.Meta(max_length=ADDRESS_COUNT_MAX)] = ()
    holdings: Holdings = Holdings()

    def unpack_metadata(self) -> bytes:
        """Return the encoded changes of the metadata.  Raises InvalidRequest and ValueError."""
        if not self.metadata:
            problem = (
                f"the metadata of shard {self.group.info.number} is too large for this command "
                f"(over {METADATA_SIZE_MAX // MIB} MiB, or {PACKED_SIZE_MAX // MIB} MiB "
                "compressed): restore all shards from one backup"
            )
            raise InvalidRequest("shard", problem)
        try:
            return zlib.decompressobj().decompress(self.metadata, METADATA_SIZE_MAX)
        except zlib.error as error:
            raise ValueError(str(error)) from None


ASK_IDENTITY = Method("Lineage", type(None), ClusterIdentity)
REGISTER = Method("Petition", RegistrationRequest, type(None))


class RegistrationClient:
    """Sends the calls of one group, on its leader."""

    def __init__(self, attachment: Attachment, writes: Writes, links: Links) -> None:
        self._attachment = attachment
        self._writes = writes
        self._links = links
        self.schema_uploads = SchemaUploads(links)
        # A cache for the requests: the packed cluster metadata, the schemas, and the number of the
        # last metadata record that they include.
        self._metadata = _pack(())
        self._schemas = EncodedRegistry(SchemaTable())
        self._metadata_number = 0
        links.serve(ASK_IDENTITY, self._answer_identity, is_open=True)

    async def _answer_identity(self, _origin: Origin, _request: None) -> ClusterIdentity:
        return self._attachment.state.shards.identity

    async def ask_identity(self, shard: int) -> ClusterIdentity:
        """Ask a shard for the cluster identity.  Retire this group if that lists it as retired."""
        identity = await self._links.call(shard, ASK_IDENTITY, None, CALL_TIMEOUT_S)
        own_id = self._attachment.replica.configuration.cluster_id
        if own_id in identity.retired_ids:
            logger.error("this group was replaced or removed: stop its nodes group=%s", own_id)
            await self._writes.propose_as_leader(Retire(own_id))
        return identity

    async def send_request(self, poll: Poll) -> None:
        """Describe this group to shard 0, which has refused its poll.  Raises nothing."""
        # The next refusal leads to another attempt.
        with suppress(DistlogError):
            identity = await self.ask_identity(CONTROLLER)
            # A deposed leader would describe an old state.
            await self._attachment.replica.reads.wait()
            # The cluster metadata has the keys of users, which another cluster must not get.
            if identity.may_continue(self._attachment.state.shards.identity):
                request = self._request(poll)
                # Send the request even if the upload fails, so that shard 0 learns of the group.
                with suppress(DistlogError):
                    await self._schemas.upload(self._links)
                await self._links.call(CONTROLLER, REGISTER, request, CALL_TIMEOUT_S)

    def _request(self, poll: Poll) -> RegistrationRequest:
        state = self._attachment.state
        table = state.shards
        if table.by_number and table.applied != self._metadata_number:
            self._metadata = _pack(image_for(state, CONTROLLER).changes)
            self._schemas = EncodedRegistry(state.schemas)
            self._metadata_number = table.applied
        is_new = not table.is_registered(poll.info.number, poll.info.cluster_id)
        partitions = state.partitions() if is_new else ()
        controller = table.by_number.get(CONTROLLER)
        rows = state.transactions.open_rows()
        group = Registrant(
            info=poll.info,
            is_new=is_new,
            applied=table.applied,
            checksum=table.checksum,
            ends={each.partition_id: each.log.next_offset for each in partitions},
            copies=tuple(
                (row.transactional_id, row.producer_id, row.number, row.began_ms) for row in rows
            ),
        )
        safe_ends = _safe_ends(state) if is_new else None
        return RegistrationRequest(
            group=group,
            poll=poll,
            identity=table.identity,
            metadata=self._metadata,
            version=table.version,
            newest_id=table.newest_id,
            level=state.level,
            starts={each.partition_id: each.start_offset for each in state.partitions()},
            schemas_digest=self._schemas.digest,
            safe_ends=safe_ends,
            controller_epoch=controller.epoch if controller else 0,
            addresses=tuple(self._links.client_addresses()),
            # The default topic of an empty group is not that of the cluster.
            holdings=holdings_of(state, safe_ends) if table.by_number else Holdings(),
        )


def _safe_ends(state: State) -> dict[int, int] | None:
    """Return the ends at the last no-op record; None if the group has never applied one.

    The present ends will not do: after a rollback, the group may have used lost offsets again.
    """
    ends = state.shards.ends_at_no_op
    if ends is None:
        return None
    return {
        each.partition_id: min(
            max(ends.get(each.partition_id, 0), each.start_offset), each.log.next_offset
        )
        for each in state.partitions()
    }


def _pack(changes: tuple[Change, ...]) -> bytes:
    """Encode and compress the changes of an image.  Return no bytes if they are too large."""
    encoded = msgspec.msgpack.encode(changes)
    if len(encoded) > METADATA_SIZE_MAX:
        return b""
    packed = zlib.compress(encoded, zlib.Z_BEST_SPEED)
    return packed if len(packed) <= PACKED_SIZE_MAX else b""
