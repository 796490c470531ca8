"""S3 servers that are busy, slow, silent or limited, and the environment of the client."""

import socket
import ssl
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest

from distlog.base.disk import RealDisk
from distlog.base.object_store import bucket, interface
from distlog.base.object_store.bucket import PART_SIZE, SMALL_SIZE, BucketStore
from distlog.base.object_store.interface import Chunks, Deletions, RetryPolicy, read_chunks
from distlog.base.object_store.s3 import S3
from distlog.base.object_store.urls import access_to, open_store, parse_url
from distlog.cli.backup.command import open_repository
from distlog.cli.main import main
from distlog.errors import DiskFailed, InvalidRequest, ObjectStoreFailed
from tests.support.authorities import Pki
from tests.support.s3_double import S3Double, refusal
from tests.support.stores import KEYS, s3_url, store_at

LARGE = bytes(range(256)) * (PART_SIZE // 256 + 1)
CHECKSUM = "x-amz-checksum-sha256"


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    monkeypatch.setattr(bucket, "QUICK_RETRY_COUNT", 0)
    monkeypatch.setattr(interface, "PAUSE_MIN_S", 0.001)


def store_with(url, retry_policy=None, **options):
    location = parse_url(url)
    access = access_to(location, RealDisk(), KEYS)
    return BucketStore(S3, location, access, retry_policy=retry_policy or RetryPolicy(), **options)


def test_chunks_may_come_from_the_same_library():
    with S3Double() as server:
        store = store_at(server.url)
        server.objects["old"] = 2 * LARGE
        store.put("new", read_chunks(store, "old", 2 * len(LARGE)))
        assert server.objects["new"] == 2 * LARGE
        store.delete("old")
        assert list(server.objects) == ["new"]


@pytest.mark.parametrize(
    ("failure", "failing", "left"),
    [
        ((403, "AccessDenied"), "abcd", "abcd"),
        ((500, "InternalError"), "abd", "abd"),
        ((500, "InternalError"), "abc", "abcde"),
    ],
    ids=["locked objects", "single failures", "outage"],
)
def test_deletions_end_only_in_an_outage(failure, failing, left):
    with S3Double(lambda request: request.key in failing and refusal(*failure)) as server:
        server.objects = dict.fromkeys("abcde", b"")
        deletions = Deletions(store_with(server.url).delete)

        def delete_all():
            for key in "abcde":
                deletions.delete(key)
            deletions.check()

        with pytest.raises(ObjectStoreFailed, match=failure[1]):
            delete_all()
        assert list(server.objects) == list(left)


def test_limit_of_threads_fails_only_the_request(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    with S3Double() as server, monkeypatch.context() as patch:
        store = store_with(server.url)
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(ObjectStoreFailed, match="no more threads"):
            store.put("key", [b"value"])


def test_failed_chunks_leave_no_upload():
    def chunks():
        yield LARGE
        raise DiskFailed("source", "read", "broken")

    with S3Double() as server:
        with pytest.raises(DiskFailed):
            store_at(server.url).put("key", chunks())
        assert server.uploads == server.objects == {}


@pytest.mark.parametrize(
    ("status", "code", "cause", "remedy"),
    [
        (403, "InvalidAccessKeyId", "credentials", "check AWS_ACCESS_KEY_ID"),
        (403, "AccessDenied", "credentials", "does not have the permission s3:{action}"),
        (403, "RequestTimeTooSkewed", "unavailable", "the clock of this machine"),
        (403, "QuotaExceeded", "unavailable", "the store is full"),
        (400, "ExpiredToken", "credentials", "renew AWS_SESSION_TOKEN"),
        (400, "AuthorizationHeaderMalformed", "unavailable", "another region"),
        (404, "NoSuchBucket", "no_bucket", "the bucket tests does not exist"),
        (404, "NoSuchRoute", "unavailable", "that the endpoint is an S3 server"),
        (400, "Strange", "unavailable", "refused s3:{action}"),
    ],
)
def test_final_errors_name_code_and_remedy(status, code, cause, remedy):
    with S3Double(lambda _: refusal(status, code)) as server:
        store = store_with(server.url, RetryPolicy(60, retrying=pytest.fail))
        for action, call in {
            "GetObject": lambda: store.get("key", 0, 1),
            "PutObject": lambda: store.put("key", [b"x"]),
            "ListBucket": lambda: store.list(""),
            "DeleteObject": lambda: store.delete("key"),
        }.items():
            with pytest.raises(
                ObjectStoreFailed, match=f"{remedy.format(action=action)}.*{status} {code}"
            ) as raised:
                call()
            assert raised.value.cause == cause
            printed = "".join(traceback.format_exception(raised.value))
            assert not any(value in printed for value in KEYS.values())


@pytest.mark.parametrize(
    ("body", "cause"), [(b"", "missing"), (b"\n<html>no route</html>", "unavailable")]
)
def test_page_of_a_proxy_is_no_missing_object(body, cause):
    with S3Double(lambda _: (404, body)) as server, pytest.raises(ObjectStoreFailed) as raised:
        store_at(server.url).get("key", 0, 1)
    assert raised.value.cause == cause


def test_commands_wait_for_a_busy_server_and_nodes_do_not():
    refusals = []
    retried = []
    with S3Double(
        lambda request: refusals.pop() if refusals and request.command != "POST" else None
    ) as server:
        store = store_with(server.url, RetryPolicy(60, retried.append))
        for call in (
            lambda: store.put("key", Chunks(lambda: iter([LARGE]))),
            lambda: store.get("key", 0, 1),
            lambda: store.list(""),
        ):
            refusals += [refusal(503, "SlowDown"), (502, b"")]
            call()
        assert server.objects == {"key": LARGE}
        assert "503 SlowDown" in str(retried[-1])
        refusals.append(refusal(503, "SlowDown"))
        with pytest.raises(ObjectStoreFailed, match="503 SlowDown"):
            store_at(server.url).delete("key")


def test_upload_is_repeated_after_a_lost_completion(monkeypatch):
    monkeypatch.setattr(bucket, "QUICK_RETRY_COUNT", 1)
    retried = []

    def lose_answer(request):
        if request.command == "POST" and "uploadId" in request.query and not server.objects:
            request.post()
            return 502, b""
        return None

    with S3Double(lose_answer) as server:
        store_with(server.url, RetryPolicy(60, retried.append)).put("key", [LARGE])
        assert server.objects == {"key": LARGE}
    assert "404 NoSuchUpload" in str(retried[0])


def test_lack_of_backups_points_to_the_endpoint(monkeypatch, tmp_path, capsys):
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    with S3Double() as server:
        for command, status in (("verify", 1), ("list", 0)):
            assert main(["backup", command, server.url]) == status
            assert "check the endpoint" in capsys.readouterr().err
            assert main(["backup", command, str(tmp_path)]) == status
            assert "check the endpoint" not in capsys.readouterr().err


def test_closed_port_is_named():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(ObjectStoreFailed, match="the connection was refused"):
            store_at(s3_url(f"http://127.0.0.1:{unused.getsockname()[1]}")).list("")


def test_retries_end_once_for_all_calls():
    retried = []
    with S3Double(lambda _: refusal(500, "InternalError")) as server:
        store = store_with(server.url, RetryPolicy(0.05, retried.append))
        with pytest.raises(ObjectStoreFailed, match="500 InternalError"):
            store.get("key", 0, 1)
        retried.clear()
        with pytest.raises(ObjectStoreFailed):
            store.delete("key")
        assert retried == []


@pytest.mark.parametrize("size", [1, SMALL_SIZE + 1])
def test_silent_server_times_out(size, monkeypatch):
    monkeypatch.setattr(bucket, "WAIT_STEP_S", 0.01)
    waits = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = s3_url(f"http://127.0.0.1:{server.getsockname()[1]}")
        store = store_with(url, RetryPolicy(waiting=lambda: waits.append(1)), stall_s=0.1)
        for call in (lambda: store.get("key", 0, 1), lambda: store.put("key", [bytes(size)])):
            with pytest.raises(ObjectStoreFailed, match="timed out"):
                call()
    assert waits


@pytest.mark.slow
def test_slow_upload_gets_more_time():
    puts = []
    notices = []

    def slow(request):
        if request.command == "PUT":
            puts.append(request)
            # Only the first attempt outlasts its limit.
            request.server.ended.wait(0 if len(puts) > 1 else 30)

    with S3Double(slow) as server:
        store = store_with(server.url, RetryPolicy(retrying=notices.append), stall_s=1)
        store.put("key", [LARGE[: SMALL_SIZE + 1]])
        assert len(puts) == 2
        assert "each part now gets 4 s" in str(notices[0])


@pytest.mark.slow
def test_uploads_take_turns_after_a_timeout():
    keys = ["one", "two", "three"]
    stalled = set()
    running = []
    overlapped = threading.Event()

    def congested(request):
        if request.command != "PUT":
            return
        if request.key not in stalled:
            stalled.add(request.key)
            request.server.ended.wait(30)
            return
        running.append(request)
        if len(running) > 1:
            overlapped.set()
        # This also keeps the upload below FAST_RATE.
        overlapped.wait(0.2)
        running.remove(request)

    with S3Double(congested) as server, ThreadPoolExecutor(len(keys)) as threads:
        store = store_with(server.url, RetryPolicy(60), stall_s=2)
        list(threads.map(lambda key: store.put(key, [LARGE[:SMALL_SIZE]]), keys))
        assert server.objects.keys() == set(keys)
        assert not overlapped.is_set()


@pytest.mark.parametrize("size", [1, len(LARGE)])
@pytest.mark.parametrize("wants_checksums", [True, False])
def test_checksums_are_sent_unless_refused(size, wants_checksums):
    refused = []

    def check(request):
        if request.command == "PUT" and (CHECKSUM in request.headers) != wants_checksums:
            refused.append(request.key)
            return refusal(400, "InvalidRequest")
        return None

    with S3Double(check) as server:
        store = store_at(server.url)
        for key in ("one", "two"):
            store.put(key, [LARGE[:size]])
        assert server.objects == dict.fromkeys(("one", "two"), LARGE[:size])
        assert set(refused) == (set() if wants_checksums else {"one"})


def test_panic_is_an_error_of_the_store():
    # `open_store` would refuse this port.
    location = parse_url("s3://tests?endpoint=http://127.0.0.1:9")
    access = access_to(location, RealDisk(), KEYS)
    config = access.config
    config["endpoint"] = config["aws_endpoint_url_s3"] = "http://127.0.0.1:90000"
    with pytest.raises(ObjectStoreFailed, match="PanicException"):
        BucketStore(S3, location, access, retry_policy=RetryPolicy(60, pytest.fail)).get(
            "key", 0, 1
        )


def test_backups_have_their_own_keys_and_empty_variables_are_unset(monkeypatch):
    own = {
        "BACKUP_AWS_ACCESS_KEY_ID": "backup-key",
        "BACKUP_AWS_SECRET_ACCESS_KEY": "backup-secret",
    }
    empty = dict.fromkeys(
        ("AWS_REGION", "AWS_CA_BUNDLE", "AWS_REQUEST_PAYER", "AWS_ENDPOINT_URL"), ""
    )
    for name, value in (KEYS | own | empty | {"AWS_SESSION_TOKEN": "of-the-nodes"}).items():
        monkeypatch.setenv(name, value)
    requests = []
    with S3Double(requests.append) as server:
        open_repository(server.url).store.put("key", [b"x"])
    (request,) = requests
    assert "Credential=backup-key/" in request.headers["Authorization"]
    assert "x-amz-security-token" not in request.headers


def test_own_authority_is_trusted(tmp_path):
    pki = Pki(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    paths = pki.node("n1")
    tls.load_cert_chain(paths.cert, paths.key)
    with S3Double(tls=tls) as server:
        with pytest.raises(ObjectStoreFailed, match="put its CA into AWS_CA_BUNDLE"):
            store_at(server.url).list("")
        store = open_store(server.url, RealDisk(), KEYS | {"AWS_CA_BUNDLE": str(paths.ca)})
        assert list(store.list("")) == []
        for wrong in (str(paths.key), str(tmp_path / "absent")):
            with pytest.raises(InvalidRequest, match="AWS_CA_BUNDLE"):
                open_store(server.url, RealDisk(), KEYS | {"AWS_CA_BUNDLE": wrong})
