"""The states that a node sends for backups, and a stream that replays one."""

from dataclasses import dataclass, field
from functools import partial

import distlog
from distlog.api.log.v1 import log_pb2
from distlog.backup.manifest import segment_key
from distlog.backup.node_stream import NodeStream
from distlog.backup.repository import Repository
from distlog.backup.upload import Upload
from distlog.server.grpc.admin.backup_call import _answer
from distlog.storage.segment_object import encode_segments


def ignore(*_):
    return


@dataclass
class Instant:
    cluster_id: str
    raft_index: int
    time_ms: int
    checkpoint: bytes
    # The object of each segment, in the order of the list.
    # None: the cluster has deleted it meanwhile.
    objects: dict = field(repr=False)
    # Why the node refuses a segment.  Its entry in `objects` is then what is left of it.
    damages: dict = field(default_factory=dict)
    shard: int = 0
    shard_ids: dict = field(default_factory=dict)

    @classmethod
    async def of_node(cls, log):
        async with log.backups.open(log.clock.wall_ms()) as state:
            segments = await state.next_segments()
            instant = cls(state.cluster_id, state.raft_index, state.time_ms, state.checkpoint, {})
            for number, segment in enumerate(segments):
                read = partial(
                    log_pb2.BackupRequest,
                    step=log_pb2.BACKUP_STEP_READ,
                    segment=number,
                    keeps_open=True,
                    reports_damage=True,
                )
                response = await _answer(state, read())
                if response.damage:
                    instant.damages[segment] = response.damage
                    response = await _answer(state, read(as_is=True))
                instant.objects[segment] = response.data
            return instant

    @classmethod
    def of_newest(cls, repository):
        """Return the state in the newest backup, a moment later."""
        manifest = repository.choose(None)
        cluster_id = manifest.cluster_id
        objects = {
            each: repository.store.get(segment_key(cluster_id, each), 0, each.size)
            for each in repository.segments(manifest, 0)
        }
        checkpoint = repository.read_state(cluster_id, manifest.saved[0].checkpoint)
        return cls(
            cluster_id, manifest.saved[0].raft_index, manifest.time_ms + 1, checkpoint, objects
        )


class Replay(NodeStream):
    def __init__(self, instant, hook=ignore):
        self.title = "replay:1"
        self.shard = instant.shard
        self._instant = instant
        self._hook = hook
        self.read_count = 0
        self.skipped = set()
        self.is_completed = False

    def ask(self, step, segment=0, position=0, skipped=(), as_is=False):
        self._hook(step)
        instant = self._instant
        data = b""
        self.skipped.update(skipped)
        if step == log_pb2.BACKUP_STEP_CHECKPOINT:
            data = instant.checkpoint
        elif step == log_pb2.BACKUP_STEP_LIST:
            data = encode_segments(instant.objects)
        elif step == log_pb2.BACKUP_STEP_READ:
            assert segment not in self.skipped
            self.read_count += 1
            listed, data = list(instant.objects.items())[segment]
            if listed in instant.damages and not as_is:
                return log_pb2.BackupResponse(damage=instant.damages[listed])
        elif step == log_pb2.BACKUP_STEP_COMPLETE:
            self.is_completed = True
        return log_pb2.BackupResponse(
            cluster_id=instant.cluster_id,
            raft_index=instant.raft_index,
            time_ms=instant.time_ms,
            checkpoint_size=len(instant.checkpoint),
            segment_count=len(instant.objects),
            data=(data or b"")[position:],
            is_deleted=data is None,
            shard_ids=instant.shard_ids,
        )

    keep_alive = close = ignore


def take(store, instant):
    """Back an instant up, and return the manifest."""
    return Upload(Repository(store), ignore).take(Replay(instant))


def from_any(upload, addresses, connect, timeout_s, failed):
    """Back a cluster without shards up.  `connect` returns the stream of an address."""
    return upload.from_any({0: addresses}, lambda chosen: [connect(chosen[0])], timeout_s, failed)


def objects_of(store):
    return {key: store.get(key, 0, size) for key, size in store.list("")}


def records_in(path):
    """Return the committed values in a data directory, by topic and offset."""
    with distlog.open(path) as client:
        found = {}
        for topic in client.list_topics():
            with client.consume(topic.name, end="latest") as records:
                found[topic.name] = {each.offset: each.value for each in records}
        return found
