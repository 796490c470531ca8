"""An object store in an S3 bucket.  This module is loaded only for an s3:// URL, because obstore is optional.

The errors of obstore quote the server's response, which can repeat the access key and the session token.  So only the status, the error
code and known phrases leave this module.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta  # noqa: TID251
from typing import Any

from obstore.exceptions import BaseError, PermissionDeniedError, UnauthenticatedError
from obstore.store import S3Store as Client

from distlog.base.object_store.interface import (
    CREDENTIALS,
    KEY,
    MISSING,
    NO_BUCKET,
    UNAVAILABLE,
    ObjectInfo,
    checked_key,
    missing_object,
    short_object,
)
from distlog.errors import ObjectStoreFailed

# An upload has at most 10,000 parts, so an object has at most 80 GB.
PART_SIZE = 8 << 20
PARTS_IN_FLIGHT = 2
REQUEST_TIMEOUT_S = 30.0
RETRY_COUNT = 3
ERROR_CODE = re.compile(r"<Code>([A-Za-z]{1,60})</Code>")
STATUS = re.compile(r"status code: ([0-9]{3})")
NETWORK_PROBLEMS = {
    "refused": "the connection was refused",
    "timed out": "the request timed out",
    "timedout": "the request timed out",
    "dns error": "the host name cannot be resolved",
    "certificate": "the server's certificate is not trusted",
    "redirect": "the bucket is in another region: set AWS_REGION",
}


class S3Store:
    """The objects below a prefix of a bucket."""

    def __init__(
        self, url: str, config: Mapping[str, str], prefix: str, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> None:
        """config: the options of obstore, from `urls.s3_config`.  timeout_s: the limit for one request; retries begin only within it."""
        self.url = url
        self._bucket = config["bucket"]
        timeout = timedelta(seconds=timeout_s)
        options: Any = dict(config)
        with self._translated(""):
            self._client = Client(
                prefix=prefix or None,
                config=options,
                client_options={
                    "allow_http": config.get("endpoint", "").startswith("http://"),
                    "timeout": timeout,
                },
                retry_config={"max_retries": RETRY_COUNT, "retry_timeout": timeout},
            )

    def put(self, key: str, chunks: Iterable[bytes]) -> None:
        source = _Source(chunks)
        first = source.read_part()
        try:
            with self._translated(key):
                if len(first) < PART_SIZE:
                    self._client.put(checked_key(key), first, use_multipart=False)
                else:
                    parts = source.parts_after(first)
                    self._client.put(
                        checked_key(key),
                        parts,
                        chunk_size=PART_SIZE,
                        max_concurrency=PARTS_IN_FLIGHT,
                    )
        except Exception:
            if source.error is not None:
                raise source.error from None
            raise

    def get(self, key: str, position: int, size: int) -> bytes:
        if size == 0:
            return b""
        with self._translated(key, position + size):
            data = bytes(self._client.get_range(checked_key(key), start=position, length=size))
        if len(data) != size:
            raise short_object(self.url, key, position + size)
        return data

    def copy(self, key: str, new_key: str) -> None:
        try:
            with self._translated(key):
                self._client.copy(checked_key(key), checked_key(new_key))
        except ObjectStoreFailed as error:
            # Servers disagree about the status for a missing source.
            if error.cause == UNAVAILABLE:
                with self._translated(key):
                    self._client.head(key)
            raise

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        with self._translated(""):
            for page in self._client.list(prefix or None, chunk_size=1000):
                yield from (
                    ObjectInfo(each["path"], each["size"])
                    for each in page
                    if KEY.fullmatch(each["path"])
                )

    def delete(self, key: str) -> None:
        try:
            with self._translated(key):
                self._client.delete(checked_key(key))
        except ObjectStoreFailed as error:
            if error.cause != MISSING:
                raise

    @contextlib.contextmanager
    def _translated(self, key: str, end: int = 0) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            failure = self._failure(error, key, end)
        else:
            return
        raise failure from None

    def _failure(self, error: Exception, key: str, end: int) -> ObjectStoreFailed:
        text = str(error)
        code = found[1] if (found := ERROR_CODE.search(text)) else ""
        status = found[1] if (found := STATUS.search(text)) else ""
        response = f"{status} {code}".strip()
        if code == "NoSuchBucket":
            return ObjectStoreFailed(
                self.url, NO_BUCKET, f"the bucket {self._bucket} does not exist"
            )
        if (
            isinstance(error, PermissionDeniedError | UnauthenticatedError)
            or status in ("401", "403")
            or code in ("ExpiredToken", "InvalidToken")
        ):
            problem = f"it refused the credentials ({response}): check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their permissions"
            return ObjectStoreFailed(self.url, CREDENTIALS, problem)
        if key and isinstance(error, FileNotFoundError):
            return missing_object(self.url, key)
        if status == "416":
            return short_object(self.url, key, end)
        if response:
            return ObjectStoreFailed(self.url, UNAVAILABLE, f"the server answered {response}")
        known = (words for phrase, words in NETWORK_PROBLEMS.items() if phrase in text.lower())
        problem = next(known, f"the request failed ({type(error).__name__})")
        return ObjectStoreFailed(self.url, UNAVAILABLE, problem)


class _Source:
    """Joins chunks into parts, and keeps their error, which obstore would replace by one of its own."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self.error: BaseException | None = None

    def read_part(self) -> bytes:
        """Return at least PART_SIZE bytes; fewer only at the end."""
        chunks, size = [], 0
        while size < PART_SIZE and (chunk := next(self._chunks, None)) is not None:
            chunks.append(chunk)
            size += len(chunk)
        return b"".join(chunks)

    def parts_after(self, part: bytes) -> Iterator[bytes]:
        while part:
            yield part
            try:
                part = self.read_part()
            except BaseException as error:
                self.error = error
                raise
