"""Taking, checking, pruning and restoring backups, with failing stores and damaged objects.

A real node gives two backups once.
Tests copy them to their own store, or replay one as the responses of a node.
"""

import asyncio
import contextlib
import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

import distlog
from distlog.api.log.v1 import log_pb2
from distlog.backup import leases, node_choice, transfers
from distlog.backup import upload as upload_module
from distlog.backup.leases import BACKUP, HELD_S, LEASE_S, PRUNE, RENEWAL_S, Busy, Lease
from distlog.backup.manifest import (
    Manifest,
    encode_manifest,
    manifest_key,
    segment_key,
    state_key,
)
from distlog.backup.node_stream import NodeFailed
from distlog.backup.prune import prune
from distlog.backup.repository import Repository, check_coverage
from distlog.backup.restore import Target, restore
from distlog.backup.upload import Upload
from distlog.base.disk import RealDisk
from distlog.base.object_store import interface
from distlog.base.object_store.interface import UNAVAILABLE, DeletionRefused, ObjectStore
from distlog.cli.backup import restore_command
from distlog.cli.backup.command import open_repository
from distlog.cli.main import main
from distlog.client import Client
from distlog.errors import (
    CorruptBatch,
    DataDirectoryUnusable,
    LoginExpired,
    NotAuthenticated,
    NotAuthorized,
    ObjectStoreFailed,
    Unreachable,
)
from distlog.storage import remote_segment
from distlog.storage.data_directory import DataDirectory
from tests.simulation.backups.instants import Instant, Replay, from_any, ignore, objects_of
from tests.support.faulty_store import FaultyStore
from tests.support.process_cluster import ProcessCluster, until
from tests.support.released import LAST_RELEASE, RELEASES
from tests.support.stores import new_store_url, store_at

Capture = pytest.CaptureFixture[str]
VALUES = [b"%d " % number + bytes(30_000) for number in range(7)]
SMALL = {"segment.bytes": 65536}
TIERED = SMALL | {"remote.storage.enable": "true", "local.retention.bytes": 0}


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Repository:
    """Two backups.

    Only the older has the topic `gone`, and both have `events` and the tiered `history`.
    """
    directory = tmp_path_factory.mktemp("backups")
    (directory / "store").mkdir()
    flags = ("--object-store", str(directory / "store"), "--retention-interval-s", "0.1")
    cluster = ProcessCluster(directory, ("n1",), (*flags, "--checkpoint-interval-s", "1"))
    arguments = ["backup", str(directory / "copies"), "--server", cluster.addresses]

    async def story() -> None:
        cluster.start()
        await cluster.leader()
        async with Client(cluster.addresses) as client:
            for topic, configs in (("gone", {}), ("events", SMALL), ("history", TIERED)):
                await client.create_topic(topic, configs=configs | {"retention.ms": 86_400_000})
                for value in VALUES:
                    await client.produce(value, topic=topic)
            topic_id = (await client.describe_topic("history")).topic_id

            async def is_archived() -> bool:
                return (
                    len(list(cluster["n1"].data_dir.glob(f"groups/0/topics/{topic_id:020d}/*.log")))
                    == 1
                )

            await until(is_archived, "the node archives")
            assert await asyncio.to_thread(main, arguments) == 0
            await client.delete_topic("gone")
            assert await asyncio.to_thread(main, arguments) == 0

    with contextlib.closing(cluster):
        asyncio.run(story())
    return Repository(store_at(str(directory / "copies")))


@pytest.fixture
def repository(original: Repository, store_url: str) -> Repository:
    """A copy of the two backups."""
    store = store_at(store_url)
    for key, data in objects_of(original.store).items():
        store.put(key, [data])
    return Repository(store)


def newest(repository: Repository) -> Manifest:
    return repository.choose(None)


def segment_keys(repository: Repository) -> list[str]:
    manifest = newest(repository)
    return [segment_key(manifest.cluster_id, each) for each in repository.segments(manifest, 0)]


def flip(store: ObjectStore, key: str, position: int) -> None:
    data = bytearray(objects_of(store)[key])
    data[position] ^= 1
    store.put(key, [bytes(data)])


def replay(source: Repository, hook: Callable[[Any], None] = ignore) -> Replay:
    return Replay(Instant.of_newest(source), hook)


def backups_of(repository: Repository) -> dict[str, Any]:
    clusters = repository.cluster_ids()
    return {name: each for one in clusters for name, each in repository.manifests(one).items()}


def take(store: ObjectStore, stream: Replay) -> Upload:
    upload = Upload(Repository(store), ignore)
    upload.take(stream)
    return upload


def failing_at(store: FaultyStore, number: int) -> None:
    """Fail all calls from this one on, as if the command were killed."""

    def hook(_operation: str, _key: str) -> None:
        if sum(store.counts[each] for each in ("put", "get", "list", "delete")) > number:
            raise ObjectStoreFailed(store.url, UNAVAILABLE, "killed")

    store.hook = hook


def values_in(path: Path, topic: str) -> list[bytes]:
    with distlog.open(path) as client, client.consume(topic, end="latest") as records:
        return [each.value for each in records]


# --- Taking a backup ---


def test_unchanged_cluster_uploads_only_a_manifest(
    original: Repository, repository: Repository
) -> None:
    store = FaultyStore(repository.store)
    stream = replay(original)
    assert take(store, stream).uploaded_size < 500
    assert stream.read_count == 0
    assert store.counts["get_size"] < len(VALUES[0])
    assert len(backups_of(repository)) == 3


def test_interrupted_backup_is_absent_and_continues(original: Repository) -> None:
    for number in range(0, 1000, 3):
        store = FaultyStore()
        failing_at(store, number)
        with contextlib.suppress(ObjectStoreFailed):
            take(store, replay(original))
            break
        repository = Repository(store.inner)
        stream = replay(original)
        assert all(
            not repository.problems(each, ignore) for each in backups_of(repository).values()
        )
        lacking = set(segment_keys(original)) - objects_of(store.inner).keys()
        take(store.inner, stream)
        assert stream.read_count == len(lacking)
        assert repository.problems(newest(repository), ignore) == []
    assert 30 < number < 999


class Overlap:
    """Holds each of the first calls for segments until `count` of them run at the same time."""

    def __init__(self, operation, count):
        self._operation = operation
        self._barrier = threading.Barrier(count, timeout=20)
        self._places = threading.Semaphore(count)
        self.keys = set()

    def __call__(self, operation, key):
        if operation == self._operation and "/0/" in key and self._places.acquire(blocking=False):
            self.keys.add(key)
            self._barrier.wait()


def test_commands_transfer_several_segments_at_a_time(original, store_url, tmp_path):
    store = FaultyStore(store_at(store_url))
    repository = Repository(store, transfer_count=4)
    history = store_at(new_store_url(tmp_path / "history"))
    target = Target(RealDisk(), str(tmp_path / "data"), "n1", history)

    def restored():
        contents = repository.contents(newest(repository), 0)
        return restore(repository, contents, target, Random(0), ignore).archived_size

    for operation, command in (
        ("put", lambda: Upload(repository, ignore).take(replay(original))),
        ("get", lambda: repository.problems(newest(repository), ignore) == []),
        ("get", restored),
    ):
        store.hook = overlap = Overlap(operation, 4)
        assert command()
        assert len(overlap.keys) == 4
    assert main(["verify", target.path]) == 0


@pytest.mark.parametrize("buffered_size", [0, 1 << 20])
@pytest.mark.seeds(20, sample=2)
def test_concurrent_backup_under_faults_is_whole_or_absent(
    original, store_url, buffered_size, seed, monkeypatch
):
    monkeypatch.setattr(upload_module, "BUFFERED_SEGMENT_SIZE_MAX", buffered_size)
    for module in (interface, remote_segment, transfers):
        monkeypatch.setattr(module, "RANGE_SIZE", 7000)
    inner = Repository(store_at(store_url))
    random = Random(seed)

    def fail_some(_operation, key):
        if "/0/" in key and random.random() < 0.02:
            raise ObjectStoreFailed(store_url, UNAVAILABLE, "it is down")

    store = FaultyStore(inner.store)
    store.hook = fail_some
    for _ in range(3):
        with contextlib.suppress(ObjectStoreFailed):
            Upload(Repository(store, transfer_count=4), ignore).take(replay(original))
        assert not any(inner.problems(each, ignore) for each in backups_of(inner).values())
    store.hook = None
    manifest = Upload(Repository(store, transfer_count=4), ignore).take(replay(original))
    assert inner.problems(manifest, ignore) == []


def test_concurrent_backup_repairs_a_segment_that_the_node_sends_damaged(original, store_url):
    instant = Instant.of_newest(original)
    segment, data = next(iter(instant.objects.items()))
    instant.objects[segment] = data[:-1] + bytes([data[-1] ^ 1])
    upload = Upload(Repository(store_at(store_url), transfer_count=4), ignore)
    # `Replay` fails if the repair reads a segment that the backup has passed.
    manifest = upload.take(Replay(instant), repaired=[0])
    assert "-incomplete" in manifest.name
    assert len(upload.damages) == 1


def test_store_that_damages_a_write_gets_no_manifest(original: Repository, store_url: str) -> None:
    store = FaultyStore(store_at(store_url))
    key = segment_keys(original)[1]

    def damage(operation: str, asked: str) -> None:
        if (operation, asked) == ("get", key) and objects_of(store.inner)[key] == intact:
            flip(store.inner, key, -1)

    intact = objects_of(original.store)[key]
    store.hook = damage
    repository = Repository(store)
    node_errors = []
    with pytest.raises(ObjectStoreFailed, match=f"{key} is damaged.*The store returns other"):
        from_any(
            Upload(repository, ignore), ["a"], lambda _: replay(original), 0, node_errors.append
        )
    assert node_errors == []
    assert key not in objects_of(store.inner)
    assert backups_of(repository) == {}
    # The next backup does not trust what that one has left.
    store.hook = None
    take(store, replay(original))
    assert repository.problems(newest(repository), ignore) == []


def test_next_backup_replaces_a_missing_object(
    original: Repository, repository: Repository
) -> None:
    repository.store.delete(segment_keys(repository)[0])
    take(repository.store, replay(original))
    assert [repository.problems(each, ignore) for each in backups_of(repository).values()] == [
        []
    ] * 3


def test_node_keeps_only_what_the_backup_lacks(
    original: Repository, repository: Repository
) -> None:
    keys = segment_keys(repository)
    skipped = []
    repository.store.delete(keys[1])
    stream = replay(
        original, lambda step: step == log_pb2.BACKUP_STEP_READ and skipped.extend(stream.skipped)
    )
    take(repository.store, stream)
    assert sorted(skipped) == [0, *range(2, len(keys))]
    assert len(stream.skipped) == len(keys)


def test_overtaken_backup_takes_a_later_instant(original: Repository) -> None:
    whole = Instant.of_newest(original)
    overtaken = Instant.of_newest(original)
    store = FaultyStore()
    overtaken.objects[list(overtaken.objects)[-2]] = None
    streams = [Replay(whole), Replay(overtaken)]
    repository = Repository(store)
    last = streams[0]
    from_any(Upload(repository, ignore), ["a"], lambda _: streams.pop(), 0, ignore)
    assert last.read_count == 1
    # Each object was read back once.
    assert store.counts["get_size"] < 1.1 * store.counts["put_size"]
    assert repository.problems(newest(repository), ignore) == []
    with pytest.raises(ObjectStoreFailed, match="faster than the backup"):
        from_any(
            Upload(Repository(FaultyStore()), ignore), ["a"], lambda _: Replay(overtaken), 0, ignore
        )


def test_lease_is_renewed_while_the_store_waits(original: Repository) -> None:
    store = FaultyStore()
    now = [1e9]
    cluster_id = newest(original).cluster_id
    upload = Upload(Repository(store), ignore, lambda: now[0])

    def wait(operation: str, key: str) -> None:
        if operation == "put" and key == segment_keys(original)[0]:
            for _ in range(4):
                now[0] += HELD_S
                upload.repository.retry_policy.waiting()
            assert prune(
                Repository(store.inner), 0, cluster_id=cluster_id, now=lambda: now[0]
            ).postponed

    store.hook = wait
    upload.take(replay(original))


def test_backup_waits_for_the_store_of_the_node(
    original: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interface, "PAUSE_MIN_S", 0.001)
    stream = replay(original)
    retried = []
    ask = stream.ask

    def busy(step: Any, *rest: Any, **options: Any) -> log_pb2.BackupResponse:
        if step == log_pb2.BACKUP_STEP_READ and len(retried) < 3:
            return log_pb2.BackupResponse(store_problem="503 SlowDown")
        return ask(step, *rest, **options)

    stream.ask = busy
    with pytest.raises(NodeFailed):
        take(FaultyStore(), stream)
    Upload(Repository(FaultyStore(), interface.RetryPolicy(60, retried.append)), ignore).take(
        stream
    )
    assert "503 SlowDown" in str(retried[-1])


def test_every_node_is_tried_after_the_time_limit(
    original: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload_module, "RETRY_PAUSE_S", 0)

    def fail(_step: Any) -> None:
        raise NodeFailed(Unreachable("a", "down"))

    upload = Upload(Repository(FaultyStore()), ignore)
    assert from_any(
        upload, "abc", lambda each: replay(original, ignore if each == "c" else fail), 0, ignore
    )


def test_interrupted_command_does_not_wait_to_end_its_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leases, "RELEASE_S", 0)
    repository = Repository(store := FaultyStore())

    def hang(operation: str, _key: str) -> None:
        while operation == "delete":
            repository.retry_policy.waiting()

    store.hook = hang
    with pytest.raises(KeyboardInterrupt), Lease(repository, "a" * 16, BACKUP, time.time).held():
        raise KeyboardInterrupt


def test_backup_goes_on_at_another_node(
    original: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload_module, "RETRY_PAUSE_S", 0)
    errors = {"a": CorruptBatch("file", 0, "rot"), "b": Unreachable("b", "down")}
    tried: list[str] = []

    def connect(address: str) -> Replay:
        def hook(step: Any) -> None:
            if step == log_pb2.BACKUP_STEP_READ and (address == "a" or len(tried) < 3):
                raise NodeFailed(errors[address])

        tried.append(address)
        return replay(original, hook)

    upload = Upload(Repository(FaultyStore()), ignore)
    from_any(upload, ["a", "b"], connect, 60, ignore)
    assert tried == ["a", "b", "b"]
    errors["a"] = NotAuthorized("somebody", "administer", "*", "1")
    with pytest.raises(NotAuthorized):
        from_any(Upload(Repository(FaultyStore()), ignore), ["a", "b"], connect, 60, ignore)


def test_backup_outlives_its_tokens(original: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    streams: list[Replay] = []
    # Each stream lasts an hour, which is far more than the time limit.
    clock = SimpleNamespace(monotonic=lambda: 3600 * len(streams), sleep=ignore)
    monkeypatch.setattr(upload_module, "time", clock)
    monkeypatch.setattr(node_choice, "time", clock)
    monkeypatch.setattr(node_choice, "RENEWAL_COUNT_MAX", 0)

    def back_up(error: NotAuthenticated, read_count_max: int) -> Repository:
        def end_login(step: Any) -> None:
            if step == log_pb2.BACKUP_STEP_READ and streams[-1].read_count == read_count_max:
                raise NodeFailed(error)

        def connect(_address: str) -> Replay:
            assert len(streams) < 100, "the backup never gives up"
            streams.append(replay(original, end_login))
            return streams[-1]

        streams.clear()
        repository = Repository(FaultyStore())
        from_any(Upload(repository, ignore), ["a"], connect, 30, ignore)
        return repository

    repository = back_up(LoginExpired("the token has expired"), 1)
    assert len(streams) == len(segment_keys(original)) > 3
    assert repository.problems(newest(repository), ignore) == []
    # The time limit holds if no token lasts for a segment.
    with pytest.raises(LoginExpired):
        back_up(LoginExpired("the token has expired"), 0)
    with pytest.raises(NotAuthenticated):
        back_up(NotAuthenticated("the password has changed"), 1)
    assert len(streams) == 1


# --- list and verify ---


def test_list_and_verify(repository: Repository, store_url: str, capsys: Capture) -> None:
    assert main(["backup", "list", store_url, "--json", "--max-age", "1h"]) == 0
    older, newer = json.loads(capsys.readouterr().out)["backups"]
    assert (older["topic_count"], newer["topic_count"]) == (4, 3)
    assert main(["backup", "verify", store_url, "--backup", older["name"]]) == 0
    assert f"{older['name']} is intact: 4 topics" in capsys.readouterr().out
    assert main(["backup", "ls", store_url, "--max-age", "1ms"]) == 1
    said = capsys.readouterr()
    assert newer["name"] in said.out
    assert "no backup is younger than 1ms" in said.err


def damages(repository: Repository) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield ways to damage the newest backup, each after the key that the error must name."""
    store = repository.store
    manifest = newest(repository)
    keys = segment_keys(repository)
    data = objects_of(store)
    state = [
        state_key(manifest.cluster_id, each)
        for each in (manifest.saved[0].checkpoint, manifest.saved[0].segments)
    ]
    # The first segment is local, and the last one only archived.
    for key in (*state, keys[0], keys[-1]):
        yield key, lambda key=key: store.delete(key)
        yield key, lambda key=key: store.put(key, [data[key][:-1]])
        yield key, lambda key=key: flip(store, key, -1)
    for key in (keys[0], keys[-1]):
        # In the table, and in the index.
        for position in (30, 2 * 64 + 8):
            yield key, lambda key=key, position=position: flip(store, key, position)
    # The segment of another topic: intact, and with the same offsets and sizes.
    twin = next(key for key in keys[1:] if key.split("/")[-1][:41] == keys[0].split("/")[-1][:41])
    yield keys[0], lambda: store.put(keys[0], [data[twin]])
    key = manifest_key(manifest.name)
    yield key, lambda: store.put(key, [data[key].replace(b'"size": ', b'"size": 1', 1)])
    yield key, lambda: store.put(key, [data[key] + b" " * 20_000])
    yield key, lambda: store.put(key, [data[manifest_key(min(backups_of(repository)))]])


def test_damage_is_named_and_never_restored(
    repository: Repository, store_url: str, tmp_path: Path, capsys: Capture
) -> None:
    intact = objects_of(repository.store)
    name = newest(repository).name
    path = str(tmp_path / "data")
    history = ["--object-store", new_store_url(tmp_path / "history")]
    for key, damage in list(damages(repository)):
        damage()
        assert main(["backup", "verify", store_url]) == 1
        assert key in "".join(capsys.readouterr())
        assert main(["restore", store_url, "--data-dir", path, *history]) == 1
        error = capsys.readouterr().err
        assert key in error
        assert name in error
        if Path(path).exists():
            with pytest.raises(DataDirectoryUnusable, match="interrupted"):
                DataDirectory.open_offline(RealDisk(), path)
        repository.store.put(key, [intact[key]])
        # A later run would keep the intact copies, and not read their originals.
        for copy in objects_of(copies := store_at(history[1])):
            copies.delete(copy)
        for download in Path(path).glob("groups/0/topics/*/*"):
            download.unlink()
    assert main(["restore", store_url, "--data-dir", path, *history]) == 0
    assert main(["verify", path]) == 0


def test_list_of_segments_must_match_the_checkpoint(original: Repository) -> None:
    contents = original.contents(newest(original), 0)
    segments = list(contents.segments)
    lists = [segments[:place] + segments[place + 1 :] for place in range(len(segments))]
    for changed in (
        *lists,
        [*segments, segments[0]],
        [*segments, segments[0]._replace(log_id=999)],
    ):
        with pytest.raises(ValueError, match="log"):
            check_coverage(contents.image, contents.archives, changed)


def test_newer_manifest_is_refused(repository: Repository, store_url: str, capsys: Capture) -> None:
    repository.store.put(manifest_key(newest(repository).name), [b'{"format": 3}'])
    before = objects_of(repository.store)
    assert main(["backup", "prune", store_url, "--keep", "1"]) == 1
    assert "has format 3" in capsys.readouterr().err
    assert objects_of(repository.store) == before


# --- prune ---


def test_prune_deletes_only_what_no_backup_needs(
    repository: Repository, store_url: str, capsys: Capture
) -> None:
    store = repository.store
    manifest = newest(repository)
    foreign = (
        "notes.txt",
        f"backups/{manifest.cluster_id}/notes.txt",
        "backups/manifests/notes.txt",
    )
    for key in (*foreign, segment_keys(repository)[0] + ".partial-0"):
        store.put(key, [b"x"])
    before = objects_of(store)
    command = ["backup", "prune", store_url, "--json", "--keep"]
    assert main([*command, "1", "--dry-run"]) == 0
    planned = json.loads(capsys.readouterr().out)
    assert objects_of(store) == before
    assert main([*command, "1"]) == 0
    assert json.loads(capsys.readouterr().out) == planned | {"dry_run": False}
    # The segment of `gone`, the older checkpoint and list, and the remains of an upload.
    assert (planned["kept"], planned["object_count"]) == ([manifest.name], 4)
    assert repository.problems(manifest, ignore) == []
    assert main([*command, "0"]) == 2
    assert main([*command, "0", "--cluster", manifest.cluster_id]) == 0
    assert objects_of(store).keys() == set(foreign)


def holding(repository, held):
    """Return the repository in a store that refuses to delete one key."""
    store = FaultyStore(repository.store)

    def refuse(operation, key):
        if (operation, key) == ("delete", held):
            raise DeletionRefused(store.url, UNAVAILABLE, "it has a hold")

    store.hook = refuse
    return Repository(store)


def test_held_object_keeps_no_other(repository):
    held = segment_keys(repository)[0]
    cluster_id = newest(repository).cluster_id
    pruned = prune(holding(repository, held), 0, cluster_id=cluster_id, now=time.time)
    assert list(objects_of(repository.store)) == [held]
    assert pruned.problems[0].endswith(f"cannot delete {held}: it has a hold")


@pytest.mark.parametrize("is_damaged", [False, True])
def test_held_manifest_keeps_its_objects(repository, is_damaged):
    older, newer = backups_of(repository).values()
    held = manifest_key(newer.name)
    if is_damaged:
        flip(repository.store, held, 0)
    pruned = prune(holding(repository, held), 0, cluster_id=newer.cluster_id, now=time.time)
    assert (pruned.removed, pruned.kept) == ([older.name], [])
    assert held in pruned.problems[0]
    # The segment of `gone`, and the older checkpoint and list.
    assert pruned.object_count == (0 if is_damaged else 3)
    assert repository.problems(newer, ignore) == []


def test_held_lease_stops_no_prune(repository):
    held = f"backups/leases/{newest(repository).cluster_id}-backup-{'0' * 16}"
    repository.store.put(held, [b"0" * 12])
    pruned = prune(holding(repository, held), 1, now=time.time)
    assert (len(pruned.removed), pruned.problems) == (1, [])


def test_refused_renewal_names_immutability():
    store = FaultyStore()
    now = [1e9]

    def refuse(_operation, _key):
        raise ObjectStoreFailed(store.url, "credentials", "403 AccessDenied")

    with Lease(Repository(store), "a" * 16, BACKUP, lambda: now[0]).held() as lease:
        store.hook = refuse
        now[0] += RENEWAL_S
        with pytest.raises(ObjectStoreFailed, match=r"renew the lease.*immutable.*AccessDenied"):
            lease.renew()


def test_other_clusters_are_separate(
    repository: Repository, store_url: str, capsys: Capture
) -> None:
    manifest = newest(repository)
    other = msgspec.structs.replace(manifest, cluster_id="0" * 16, time_ms=1)
    for key, data in objects_of(repository.store).items():
        if "manifests" not in key:
            repository.store.put(key.replace(manifest.cluster_id, other.cluster_id), [data])
    repository.store.put(manifest_key(other.name), [encode_manifest(other)])
    assert prune(repository, 1, now=time.time).kept == [other.name, manifest.name]
    assert main(["backup", "verify", store_url]) == 1
    assert "choose one with --backup" in capsys.readouterr().err
    assert main(["backup", "verify", store_url, "--backup", other.name]) == 0


@pytest.mark.parametrize("lost", ["segment", "list", "manifest"])
def test_prune_keeps_all_if_a_kept_backup_is_broken(repository: Repository, lost: str) -> None:
    store = repository.store
    manifest = newest(repository)
    if lost == "manifest":
        flip(store, manifest_key(manifest.name), 0)
    else:
        list_key = state_key(manifest.cluster_id, manifest.saved[0].segments)
        store.delete(list_key if lost == "list" else segment_keys(repository)[0])
    before = objects_of(store)
    (problem,) = prune(repository, 1, now=time.time).problems
    assert "a backup to keep is unusable" in problem
    assert objects_of(store) == before


def test_broken_cluster_does_not_hold_up_another(
    repository: Repository, store_url: str, capsys: Capture
) -> None:
    store = repository.store
    older = min(backups_of(repository))
    broken = msgspec.structs.replace(newest(repository), cluster_id="0" * 16, time_ms=1)
    store.put(manifest_key(broken.name), [encode_manifest(broken)])
    store.put(manifest_key(broken.name.replace("0" * 16, "1" * 16)), [b'{"format": 3}'])
    assert main(["backup", "prune", store_url, "--keep", "1", "--json"]) == 1
    pruned = json.loads(capsys.readouterr().out)
    assert (pruned["removed"], len(pruned["problems"])) == ([older], 2)
    assert main(["backup", "list", store_url]) == 1
    assert pruned["kept"][0] in capsys.readouterr().out
    assert main(["backup", "verify", store_url, "--backup", pruned["kept"][0]]) == 0


def test_raft_index_orders_backups(repository: Repository, store_url: str) -> None:
    older, newer = backups_of(repository).values()
    for each in (older, newer):
        ahead = msgspec.structs.replace(each, time_ms=each.time_ms + 365 * 86_400_000)
        repository.store.put(manifest_key(ahead.name), [encode_manifest(ahead)])
    assert newest(repository) == newer
    assert prune(repository, 1, now=time.time).kept == [newer.name]
    repository.store.put(manifest_key(ahead.name), [encode_manifest(ahead)])
    repository.store.delete(manifest_key(newer.name))
    assert main(["backup", "list", store_url, "--max-age", "1h"]) == 1


def test_full_store_is_pruned_only_without_a_lease(repository: Repository) -> None:
    store = FaultyStore(repository.store)
    before = objects_of(repository.store)

    def full(operation: str, _key: str) -> None:
        if operation == "put":
            raise ObjectStoreFailed(store.url, UNAVAILABLE, "the store is full")

    store.hook = full
    (problem,) = prune(Repository(store), 1, now=time.time).problems
    assert "--without-lease" in problem
    with Lease(repository, newest(repository).cluster_id, BACKUP, time.time).held():
        assert prune(Repository(store), 1, takes_lease=False, now=time.time).postponed
    assert objects_of(store) == before
    assert prune(Repository(store), 1, takes_lease=False, now=time.time).freed_size > len(VALUES[0])


def test_backup_without_the_right_to_delete_frees_its_lease(
    original: Repository, repository: Repository
) -> None:
    store = FaultyStore(repository.store)

    def deny(operation: str, _key: str) -> None:
        if operation == "delete":
            raise ObjectStoreFailed(store.url, "credentials", "AccessDenied")

    store.hook = deny
    take(store, replay(original))
    assert len(prune(repository, 1, now=time.time).removed) == 2


def test_prune_at_any_moment_of_a_backup_harms_nothing(original: Repository) -> None:
    store = FaultyStore()
    cluster_id = newest(original).cluster_id
    postponed = []
    repository = Repository(store.inner)
    store.hook = lambda *_: postponed.extend(
        prune(repository, 1, cluster_id=cluster_id, now=time.time).postponed
    )
    take(store, replay(original))
    assert postponed
    assert repository.problems(newest(repository), ignore) == []


def test_leases_exclude_the_other_kind_until_they_expire(store_url: str) -> None:
    store = store_at(store_url)
    now = [1e9]

    def lease(kind: str, cluster_id: str = "a" * 16) -> Any:
        return Lease(Repository(store), cluster_id, kind, lambda: now[0]).held()

    with lease(PRUNE), pytest.raises(Busy, match="a prune of this cluster"), lease(BACKUP):
        pass
    with lease(BACKUP) as first, lease(BACKUP), lease(PRUNE, "b" * 16):
        for _ in range(3):
            now[0] += HELD_S
            first.renew()
            with pytest.raises(Busy), lease(PRUNE):
                pass
        now[0] += LEASE_S
        with lease(PRUNE), pytest.raises(ObjectStoreFailed, match="lost its lease"):
            first.renew()
    assert objects_of(store) == {}


# --- restore ---


def test_without_a_store_the_history_goes_to_the_disk(
    repository: Repository, store_url: str, tmp_path: Path, capsys: Capture
) -> None:
    path = tmp_path / "data"
    older = min(backups_of(repository))
    assert main(["restore", store_url, "--data-dir", str(path), "--backup", older]) == 0
    said = capsys.readouterr().out
    assert "tiered topics are on the disk (history)" in said
    assert "one more retention period from now (gone, events, history)" in said
    assert [values_in(path, topic) for topic in ("gone", "events", "history")] == [VALUES] * 3


@pytest.mark.parametrize("version", [LAST_RELEASE, "this"])
def test_restore_holds_its_backup_against_a_prune(
    repository, store_url, tmp_path, monkeypatch, version
):
    store = FaultyStore(repository.store)
    older = min(backups_of(repository))
    postponed = []

    def prune_meanwhile(operation, key):
        if operation == "get" and "/0/" in key and not postponed:
            if version == "this":
                pruned = prune(repository, 1, now=time.time)
            else:
                find = RELEASES[version].find
                pruned = find("prune")(find("Repository")(repository.store), 1, now=time.time)
            postponed.append(pruned.postponed)

    store.hook = prune_meanwhile
    monkeypatch.setattr(restore_command, "open_repository", lambda _: Repository(store))
    assert main(["restore", store_url, "--data-dir", str(tmp_path / "d"), "--backup", older]) == 0
    assert postponed == [[newest(repository).cluster_id]]
    assert values_in(tmp_path / "d", "gone") == VALUES
    assert prune(repository, 1, now=time.time).removed == [older]


def test_restore_needs_no_lease(repository, store_url, tmp_path, monkeypatch, capsys):
    store = FaultyStore(repository.store)

    def deny(operation, _key):
        if operation in ("put", "delete"):
            raise ObjectStoreFailed(store.url, "credentials", "AccessDenied")

    # The lease of a killed prune does not delay it.
    with Lease(repository, newest(repository).cluster_id, PRUNE, time.time).held():
        assert main(["restore", store_url, "--data-dir", str(tmp_path / "first")]) == 0
    assert capsys.readouterr().err == ""
    store.hook = deny
    monkeypatch.setattr(restore_command, "open_repository", lambda _: Repository(store))
    assert main(["restore", store_url, "--data-dir", str(tmp_path / "second")]) == 0
    assert "let no prune run meanwhile" in capsys.readouterr().err


@pytest.mark.skipif(os.geteuid() != 0, reason="changing owners needs root; CI has it")
def test_lease_of_root_belongs_to_the_owner_of_the_backups(tmp_path):
    owner = 1234, 5678
    os.chown(tmp_path, *owner)
    lease = Lease(open_repository(str(tmp_path)), "a" * 16, BACKUP, time.time)
    with lease.held_if_possible(pytest.fail):
        found = [each.stat() for each in tmp_path.rglob("*")]
    assert [(each.st_uid, each.st_gid) for each in found] == [owner] * 3
    open_repository(str(tmp_path), adds_backup=True).store.put("records", [b"secret"])
    assert (tmp_path / "records").stat().st_uid == 0


def test_restore_renews_its_lease_despite_failures(monkeypatch):
    monkeypatch.setattr(leases, "RENEWAL_S", 0.001)
    store = FaultyStore()
    renewed = threading.Event()

    def fail_once(operation, _key):
        if operation == "put" and store.counts["put"] == 2:
            raise ObjectStoreFailed(store.url, UNAVAILABLE, "503")
        if store.counts["put"] > 2:
            renewed.set()

    store.hook = fail_once
    with Lease(Repository(store), "a" * 16, BACKUP, time.time).held_if_possible(pytest.fail):
        assert renewed.wait(30)
    assert objects_of(store) == {}


def test_age_limits_can_be_removed(repository: Repository, store_url: str, tmp_path: Path) -> None:
    assert (
        main(["restore", store_url, "--data-dir", str(tmp_path / "d"), "--keep-old-records"]) == 0
    )
    with distlog.open(tmp_path / "d") as client:
        assert [each.retention_age_ms for each in client.list_topics()] == [0] * 3


def test_restore_overwrites_nothing(
    repository: Repository, store_url: str, tmp_path: Path, capsys: Capture
) -> None:
    path = tmp_path / "data"
    command = ["restore", store_url, "--data-dir"]
    assert main([*command, str(path)]) == 0
    files = {each: each.read_bytes() for each in path.rglob("*") if each.is_file()}
    assert not any(each.stat().st_mode & 0o007 for each in files)
    for taken in (path, path / "groups"):
        assert main([*command, str(taken)]) == 1
        assert "it is not empty" in capsys.readouterr().err
    assert {each: each.read_bytes() for each in path.rglob("*") if each.is_file()} == files


class SmallDisk(RealDisk):
    """Has room for `events` and the active segment of `history`."""

    def free_space(self, path: str) -> int:
        return 9 * len(VALUES[0])


def test_restored_history_gets_the_checksums_of_its_pages(original, tmp_path, monkeypatch):
    monkeypatch.setattr("distlog.storage.page_checksums.WHOLE_SIZE_MAX", 0)
    contents = original.contents(newest(original), 0)
    history = FaultyStore()
    target = Target(SmallDisk(), str(tmp_path / "data"), "n1", history)

    def fail_at_checksums(_operation, key):
        if key.endswith(".pages"):
            raise ObjectStoreFailed(history.url, UNAVAILABLE, "killed")

    history.hook = fail_at_checksums
    with pytest.raises(ObjectStoreFailed, match="killed"):
        restore(original, contents, target, Random(1), ignore)
    history.hook = None
    restore(original, contents, target, Random(2), ignore)
    keys = sorted(objects_of(history))
    assert keys[1::2] == [f"{key}.pages" for key in keys[::2]]
    assert len(keys) == 6


def test_history_beyond_the_disk_needs_a_store(original: Repository, tmp_path: Path) -> None:
    contents = original.contents(newest(original), 0)
    path = str(tmp_path / "data")
    with pytest.raises(DataDirectoryUnusable, match="or pass --object-store"):
        restore(original, contents, Target(SmallDisk(), path, "n1"), Random(0), ignore)
    history = FaultyStore()
    target = Target(SmallDisk(), path, "n1", history)
    failing_at(history, 5)
    with pytest.raises(ObjectStoreFailed, match="killed"):
        restore(original, contents, target, Random(1), ignore)
    history.hook = None
    restored = restore(original, contents, target, Random(2), ignore)
    # The second run has kept the cluster's id and its objects.
    assert history.counts["put"] == len(objects_of(history)) == 3
    assert restored.archived_size == history.counts["put_size"]
