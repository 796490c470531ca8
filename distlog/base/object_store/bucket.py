"""An object store in a bucket of any provider, through the library obstore.

Each call of obstore runs in a thread of its own, because the library panics if one of its calls
makes another, and ignores Ctrl-C while it waits.
The caller's thread produces the chunks of an upload, and may use any store for that.

A download fails when it stalls.
The library does not show the progress of an upload, so a large upload has a time limit instead.
That limit doubles whenever it expires while the server still answers small requests.
Uploads of several threads share the link, so after a timeout they take turns until one is fast.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from random import SystemRandom
from typing import TYPE_CHECKING, Any

from distlog.base.object_store.bucket_errors import TIMED_OUT, RequestFailed
from distlog.base.object_store.endpoints import endpoint_advice
from distlog.base.object_store.interface import (
    KEY,
    MISSING,
    UNAVAILABLE,
    ObjectInfo,
    RetryPolicy,
    checked_key,
    short_object,
)
from distlog.base.object_store.provider import Access, Action, Bucket, Provider
from distlog.errors import InvalidRequest, ObjectStoreFailed

if TYPE_CHECKING:
    from obstore.store import ObjectStore as Client

# An upload has at most 10,000 parts, so an object has at most 80 GB.
PART_SIZE = 8 << 20
PARTS_IN_FLIGHT = 2
STALL_S = 30.0
# Any network link sends this many bytes within STALL_S.
SMALL_SIZE = 256 << 10
# An upload up to this size, such as a lease, does not congest a link, and never waits for its turn.
TINY_SIZE = 16 << 10
# A link that carries this many bytes per second has room for all uploads of a command.
FAST_RATE = 4 << 20
# A *slowness* is the time limit for one request of a large upload, as a multiple of STALL_S.
SLOWNESS_MIN = 2
# This slowness suffices for 140 kbit/s.  It also limits all other requests.
SLOWNESS_MAX = 32
# The library repeats a request this often within about a second.
# So one failed part does not restart the whole upload.
QUICK_RETRY_COUNT = 3
WAIT_STEP_S = 1.0
# The time for the library to abort an upload whose chunks have failed.
ABORT_S = 3.0


class BucketStore:
    """The objects below a prefix of a bucket."""

    def __init__(
        self,
        provider: Provider,
        bucket: Bucket,
        access: Access,
        *,
        retry_policy: RetryPolicy,
        authorities: bytes = b"",
        stall_s: float = STALL_S,
    ) -> None:
        """Prepare the store.  Raises InvalidRequest.

        Args:
            authorities: Further certificates to trust, as PEM.
        """
        self.url = bucket.url
        self.endpoint_advice = endpoint_advice(bucket, access.endpoint)
        self._provider = provider
        self._bucket = bucket
        self._access = access
        self._retry_policy = retry_policy
        self._authorities = authorities
        self._stall_s = stall_s
        # A request of a large upload may last this multiple of `stall_s`.
        self._slowness = SLOWNESS_MIN
        # True from the timeout of an upload until a fast one.  Meanwhile an upload needs the lock.
        self._is_congested = False
        self._turn_lock = threading.RLock()
        self._sends_checksums = provider.has_checksums
        # After one call has used up its retries, further calls are not repeated until one
        # succeeds.
        self._has_given_up = False
        self._clients: dict[tuple[int, bool], Client] = {}
        for name, value in os.environ.items():
            if name.startswith(provider.library_prefix) and not value.strip():
                # The library reads the environment by itself, and would use an empty value.
                os.unsetenv(name)
        try:
            self._call(lambda _: self._client())
        except RequestFailed:
            problem = (
                f"the library obstore refuses its settings: check the URL, {access.identity}, "
                f"{provider.authorities_variable} (a PEM file) and the other "
                f"{provider.library_prefix} variables"
            )
            raise InvalidRequest(self.url, problem) from None

    def _client(self, slowness: int = 0, *, sends_checksums: bool = False) -> Client:
        """Return the library's client for a large upload, or with slowness 0 for other requests."""
        if (slowness, sends_checksums) not in self._clients:
            stall = timedelta(seconds=self._stall_s)
            config = self._access.config.copy()
            options: Any = {
                "allow_http": self._access.endpoint.startswith("http://"),
                "timeout": stall * (slowness or SLOWNESS_MAX),
            }
            if not slowness:
                # This timeout includes sending the request, so it does not suit a large body.
                options["read_timeout"] = stall
            if self._authorities:
                options["root_certificate"] = self._authorities
            if sends_checksums:
                config["checksum_algorithm"] = "SHA256"
            self._clients[slowness, sends_checksums] = self._provider.make_client(
                config,
                prefix=self._bucket.prefix or None,
                client_options=options,
                retry_config={"max_retries": QUICK_RETRY_COUNT, "retry_timeout": stall},
            )
        return self._clients[slowness, sends_checksums]

    def put(self, key: str, chunks: Iterable[bytes]) -> None:
        may_repeat = not isinstance(chunks, Iterator)

        def attempt() -> None:
            try:
                self._upload(key, chunks, self._sends_checksums, may_repeat)
            except RequestFailed as failure:
                if not (self._sends_checksums and failure.may_refuse_checksums and may_repeat):
                    raise
                try:
                    self._upload(key, chunks, False, may_repeat)
                except RequestFailed as second:
                    raise (failure if second.may_refuse_checksums else second) from None
                self._sends_checksums = False

        self._retry(attempt, "put", checked_key(key), may_repeat=may_repeat)

    def _upload(
        self, key: str, chunks: Iterable[bytes], sends_checksums: bool, may_repeat: bool
    ) -> None:
        parts = _parts_of(chunks)
        first = next(parts, b"")

        def send(later_parts: Iterator[bytes]) -> None:
            client = self._client(slowness, sends_checksums=sends_checksums)
            if len(first) < PART_SIZE:
                client.put(key, first, use_multipart=False)
            else:
                source = (part for some in ([first], later_parts) for part in some)
                client.put(key, source, chunk_size=PART_SIZE, max_concurrency=PARTS_IN_FLIGHT)

        try:
            with self._turn(len(first)):
                slowness = self._slowness if len(first) > SMALL_SIZE else 0
                began_at = time.monotonic()
                self._call(send, parts)
        except RequestFailed as failure:
            if failure.problem != TIMED_OUT or len(first) <= TINY_SIZE or not may_repeat:
                raise
            # With a silent server, turns would only make the uploads time out one after the other.
            is_link_slow = self._answers(key)
            self._is_congested = is_link_slow
            if not (is_link_slow and 0 < slowness < SLOWNESS_MAX):
                raise
            self._slowness = 2 * slowness
            problem = (
                "the upload is slow or stalls: each part now gets "
                f"{self._slowness * self._stall_s:g} s"
            )
            self._retry_policy.retrying(ObjectStoreFailed(self.url, UNAVAILABLE, problem))
            self._upload(key, chunks, sends_checksums, may_repeat)
        else:
            duration_s = time.monotonic() - began_at
            if len(first) >= PART_SIZE and duration_s < self._stall_s:
                self._slowness = SLOWNESS_MIN
            if len(first) > FAST_RATE * duration_s:
                self._is_congested = False

    @contextlib.contextmanager
    def _turn(self, size: int) -> Iterator[None]:
        """While the link is congested, wait until no other upload has its turn."""
        with contextlib.ExitStack() as stack:
            while self._is_congested and size > TINY_SIZE:
                if self._turn_lock.acquire(timeout=WAIT_STEP_S):
                    stack.callback(self._turn_lock.release)
                    break
                self._retry_policy.waiting()
            yield

    def _answers(self, key: str) -> bool:
        try:
            self._call(lambda _: self._client().head(key))
        except RequestFailed as failure:
            return failure.is_answered
        return True

    def get(self, key: str, position: int, size: int) -> bytes:
        if size == 0:
            return b""

        def read(_: object) -> bytes:
            return bytes(self._client().get_range(key, start=position, length=size))

        def attempt() -> bytes:
            try:
                return self._call(read)
            except RequestFailed as failure:
                # Azurite answers a range of an empty object with a success that obstore rejects.
                if failure.is_unknown and not failure.is_answered and self._is_empty(key):
                    return b""
                raise

        data = self._retry(attempt, "get", checked_key(key), position + size)
        if len(data) != size:
            raise short_object(self.url, key, position + size)
        return data

    def _is_empty(self, key: str) -> bool:
        try:
            return self._call(lambda _: self._client().head(key))["size"] == 0
        except RequestFailed:
            return False

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        def read(_: object) -> tuple[ObjectInfo, ...]:
            return tuple(
                ObjectInfo(each["path"], each["size"])
                for page in self._client().list(prefix or None, chunk_size=1000)
                for each in page
                if KEY.fullmatch(each["path"])
            )

        return iter(self._retry(lambda: self._call(read), "list", prefix))

    def delete(self, key: str) -> None:
        try:
            self._retry(
                lambda: self._call(lambda _: self._client().delete(key)),
                "delete",
                checked_key(key),
            )
        except ObjectStoreFailed as error:
            if error.cause != MISSING:
                raise

    def _retry[Result](
        self,
        attempt: Callable[[], Result],
        action: Action,
        key: str,
        end: int = 0,
        *,
        may_repeat: bool = True,
    ) -> Result:
        """Repeat an attempt while its failure may be temporary, as the retry policy allows.

        Raises ObjectStoreFailed.
        """
        pauses_s = self._retry_policy.pauses_s(time.monotonic)
        while True:
            try:
                result = attempt()
            except RequestFailed as failure:
                may_pass = failure.may_pass and may_repeat
                error = failure.translated(self._bucket, self._access, action, key, end)
            else:
                self._has_given_up = False
                return result
            if not may_pass:
                raise error
            pause_s = 0.0 if self._has_given_up else next(pauses_s, 0.0)
            if not pause_s:
                self._has_given_up = True
                raise error
            self._retry_policy.retrying(error)
            time.sleep(pause_s * SystemRandom().uniform(0.5, 1.0))
            self._retry_policy.waiting()

    def _call[Result](
        self, call: Callable[[Iterator[bytes]], Result], parts: Iterator[bytes] | None = None
    ) -> Result:
        """Run call(parts) in a new thread, and produce the parts in the calling thread.

        Raises RequestFailed, and the errors of `parts`.
        """
        # From the new thread: None asks for a part, and anything else is the call's outcome.
        events: queue.SimpleQueue[tuple[Result] | RequestFailed | None] = queue.SimpleQueue()
        # To the new thread: b"" ends the parts, and None aborts.
        produced: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()

        def next_part() -> bytes:
            events.put(None)
            part = produced.get()
            if part is None:
                raise EOFError
            return part

        def work() -> None:
            try:
                events.put((call(iter(next_part, b"")),))
            except BaseException as error:
                events.put(RequestFailed(error, self._provider))

        thread = threading.Thread(target=work, name="bucket", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            raise RequestFailed(error, self._provider) from None
        try:
            while (event := self._next_event(events)) is None:
                assert parts is not None
                produced.put(next(parts, b""))
        except BaseException:
            produced.put(None)
            thread.join(ABORT_S if parts else 0)
            raise
        if isinstance(event, RequestFailed):
            raise event
        return event[0]

    def _next_event[Result](self, events: queue.SimpleQueue[Result]) -> Result:
        while True:
            with contextlib.suppress(queue.Empty):
                return events.get(timeout=WAIT_STEP_S)
            self._retry_policy.waiting()


def _parts_of(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Join chunks into parts of at least PART_SIZE bytes.

    The last part may be smaller, but not empty.
    """
    joined: list[bytes] = []
    size = 0
    for chunk in chunks:
        joined.append(chunk)
        size += len(chunk)
        if size >= PART_SIZE:
            yield b"".join(joined)
            joined = []
            size = 0
    if size:
        yield b"".join(joined)
