"""The contract of object stores, their URLs and their errors.

`make test-with PROGRAM=stores` runs the tests with `store_url` for each provider.
"""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from distlog.base.disk import RealDisk
from distlog.base.object_store.bucket import PART_SIZE
from distlog.base.object_store.directory import DirectoryStore
from distlog.base.object_store.interface import ObjectStore, read_chunks
from distlog.base.object_store.provider import Bucket
from distlog.base.object_store.urls import open_store, parse_url
from distlog.errors import DiskFailed, InvalidRequest, ObjectStoreFailed
from tests.support.faulty_store import FaultyStore
from tests.support.s3_double import S3Double, refusal
from tests.support.simulated_disk import SimulatedDisk
from tests.support.single_fault import SingleFault
from tests.support.stores import KEYS, SCHEME_VARIABLE, bucket_url, store_at

SECRET = KEYS["AWS_SECRET_ACCESS_KEY"]


@pytest.fixture
def store(store_url: str) -> ObjectStore:
    return store_at(store_url)


def test_put_get_list_delete(store: ObjectStore) -> None:
    store.put("a/b/one", [b"old"])
    store.put("a/b/one", [b"hel", b"", b"lo"])
    store.put("empty", [])
    store.put("ab/two", [store.get("a/b/one", 0, 5)])
    assert store.get("ab/two", 1, 3) == b"ell"
    assert sorted(store.list("")) == [("a/b/one", 5), ("ab/two", 5), ("empty", 0)]
    assert list(store.list("a/")) == [("a/b/one", 5)]
    store.delete("a/b/one")
    store.delete("a/b/one")
    assert list(store.list("a/")) == list(store.list("never/")) == []


def test_object_of_several_parts(store: ObjectStore) -> None:
    chunks = [Random(number).randbytes(1_000_003) for number in range(18)]
    store.put("large", iter(chunks))
    assert b"".join(read_chunks(store, "large", 18_000_054)) == b"".join(chunks)


@pytest.mark.parametrize("size", [10, PART_SIZE + 1])
def test_failing_source_writes_nothing(store: ObjectStore, size: int) -> None:
    def chunks() -> Iterator[bytes]:
        yield bytes(size)
        raise DiskFailed("source", "read", "broken")

    with pytest.raises(DiskFailed, match="source"):
        store.put("key", chunks())
    assert list(store.list("")) == []


def test_missing_and_short_objects_are_named(store: ObjectStore) -> None:
    store.put("short", [b"12345"])
    with pytest.raises(ObjectStoreFailed, match="the object absent is missing"):
        store.get("absent", 0, 1)
    for position in (3, 7):
        with pytest.raises(
            ObjectStoreFailed, match=f"short is damaged: it ends before byte {position + 4}"
        ):
            store.get("short", position, 4)


def test_empty_object_is_short(store: ObjectStore) -> None:
    store.put("empty", [])
    with pytest.raises(ObjectStoreFailed, match="empty is damaged: it ends before byte 1"):
        store.get("empty", 0, 1)


def test_missing_bucket_is_no_missing_object(store_url: str) -> None:
    scheme = os.environ.get(SCHEME_VARIABLE)
    store = store_at(bucket_url(scheme, "absent") if scheme else f"{store_url}/absent")
    for call in (lambda: store.get("key", 0, 1), lambda: store.delete("key")):
        with pytest.raises(ObjectStoreFailed, match=r"(absent|directory) does not exist"):
            call()


def test_wrong_secret_is_named(store_url: str) -> None:
    with S3Double(lambda _: refusal(403, "SignatureDoesNotMatch")) as server:
        url = store_url if store_url.startswith("s3:") else server.url
        store = open_store(url, RealDisk(), {**KEYS, "AWS_SECRET_ACCESS_KEY": "wrong"})
        with pytest.raises(ObjectStoreFailed, match=r"check AWS_SECRET_ACCESS_KEY \(403 Signature"):
            store.get("key", 0, 1)


def test_urls() -> None:
    assert parse_url("file:///a%20b") == "/a b"
    assert parse_url("backups/today") == "backups/today"
    assert parse_url("s3://logs/a/b/?region=eu-1") == Bucket(
        "s3", "logs", "a/b", {"region": "eu-1"}
    )
    assert parse_url("az://logs?account=team") == Bucket("az", "logs", "", {"account": "team"})
    assert parse_url("gs://logs/a") == Bucket("gs", "logs", "a", {})


@pytest.mark.parametrize(
    "url",
    [
        "",
        "ftp://logs",
        "gs:/logs",
        "gs://logs?region=eu",
        "s3://logs?account=team",
        f"az://logs?account=team&sig={SECRET}",
        f"AccountName=team;AccountKey={SECRET}",
        "s3:/logs",
        "s3://logs/../a",
        f"s3://key:{SECRET}@logs/a",
        *(
            f"s3://logs?endpoint=http://{each}"
            for each in (
                "127.0.0.1:90000",
                "127.0.0.1:0",
                "127.0.0.256",
                "1.2.3.4.5",
                "a..b",
                "[:::]",
            )
        ),
        f"s3://logs?secret={SECRET}",
        f"s3://logs?endpoint=http://key:{SECRET}@127.0.0.1",
    ],
)
def test_invalid_url_is_refused_and_not_quoted(url: str) -> None:
    with pytest.raises(InvalidRequest) as raised:
        parse_url(url)
    assert SECRET not in str(raised.value)


def test_directory_is_never_created(tmp_path: Path) -> None:
    with pytest.raises(ObjectStoreFailed, match="does not exist"):
        store_at(f"{tmp_path}/new").put("key", [b"x"])


def test_failed_system_call_is_no_absence(tmp_path: Path) -> None:
    store = store_at(str(tmp_path))
    store.put("a/b/key", [b"x"])
    for call in (lambda: list(store.list("a/")), lambda: store.get("a/b/key", 0, 1)):
        with (counted := SingleFault()).in_system_calls(tmp_path):
            expected = call()
        for fault in counted.each(Random(0), kinds=("error",)):
            if fault.kind == "error":
                with fault.in_system_calls(tmp_path):
                    try:
                        found = call()
                    except ObjectStoreFailed as error:
                        found = error.cause
                assert found in (expected, "unavailable"), fault


def test_put_reports_every_failed_sync(tmp_path: Path) -> None:
    store = store_at(str(tmp_path))
    with (counted := SingleFault()).in_system_calls(tmp_path):
        store.put("first/b/key", [b"x"])
    syncs = [number for number, (name, _) in enumerate(counted.calls) if "sync" in name]
    assert len(syncs) == 4
    for number in syncs:
        with (
            SingleFault(number, "error").in_system_calls(tmp_path),
            pytest.raises(ObjectStoreFailed, match="sync"),
        ):
            store.put(f"{number}/b/key", [b"x"])


def test_put_survives_a_power_cut(seed: int) -> None:
    disk = SimulatedDisk()
    disk.make_directory("/store")
    DirectoryStore(disk, "/store").put("a/key", [b"one", b"two"])
    assert DirectoryStore(disk.crash(Random(seed)), "/store").get("a/key", 0, 6) == b"onetwo"


def test_stalled_upload_cannot_publish_a_later_one(tmp_path: Path) -> None:
    store = store_at(str(tmp_path))
    partial_keys = []

    def stalled():
        yield b"whole"
        ((own, _),) = store.list("")
        partial_keys.append(own)
        # A prune removes the file, and another upload of the same key begins.
        store.delete(own)
        with pytest.raises(KeyboardInterrupt):
            store.put("a/key", interrupted())

    def interrupted():
        yield b"ha"
        partial_keys.extend(key for key, _ in store.list(""))
        raise KeyboardInterrupt

    with pytest.raises(ObjectStoreFailed):
        store.put("a/key", stalled())
    assert len(set(partial_keys)) == 2
    assert list(store.list("")) == []


def test_faults_differ_in_their_effect() -> None:
    store = FaultyStore()
    for store.fault in ("fail", "lose", "stall"):
        with pytest.raises(ObjectStoreFailed):
            store.put(store.fault, [b"x"])
    assert [each.key for each in store.inner.list("")] == ["lose"]
    store.release()
    assert [each.key for each in store.inner.list("")] == ["lose", "stall"]


def test_read_only_directory_names_systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(os, "mkdir", refuse)
    with pytest.raises(ObjectStoreFailed, match=r"read-only.*ReadWritePaths=") as caught:
        DirectoryStore(RealDisk(), str(tmp_path)).put("a/b", [b"c"])
    assert "dmesg" not in str(caught.value)
