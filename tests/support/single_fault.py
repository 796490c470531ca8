"""One fault at a chosen call of an object store, or at a chosen system call below a directory.

fault = SingleFault(); run(fault)                     counts the calls
for fault in fault.each(random, step): run(fault)     fails them in turn
"""

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from distlog.base.object_store.interface import UNAVAILABLE
from distlog.errors import ObjectStoreFailed

# error: the call has no effect.
# hang: the call takes effect, and times out.
# kill: the call hangs until somebody kills the process.
ALWAYS = ("error", "hang", "kill")
LISTING = ("list", "listdir")
TRANSFERS = ("get", "put", "pread", "pwrite")
WITH_PATH = ("stat", "lstat", "open", "listdir", "mkdir", "replace", "unlink", "rmdir")
WITH_DESCRIPTOR = ("fstat", "pread", "pwrite", "fsync", "fdatasync", "close")


class Killed(BaseException):
    """The process is dead, and makes no further calls."""


class SingleFault:
    def __init__(self, number=-1, kind="", seed=0):
        self.number = number
        self.kind = kind
        self.calls = []
        self._random = Random(seed)

    def __repr__(self):
        return f"{self.kind} at call {self.number}: {self.calls[self.number : self.number + 1]}"

    def each(self, random, step=1, kinds=ALWAYS) -> Iterator[SingleFault]:
        """Yield every fault of the calls that this object has counted.

        step: yield a random share of 1 / step.
        """
        for number, (operation, _) in enumerate(self.calls):
            own = []
            if operation in LISTING:
                own.append("short")
            if operation in TRANSFERS:
                own.append("damaged")
            # Listings are few, and decide what is deleted.
            for kind in (*kinds, *own):
                if kind == "short" or not random.randrange(step):
                    yield SingleFault(number, kind, random.getrandbits(32))

    def call(self, operation, place, effect, error, data=None):
        """Return effect(data), unless this is the chosen call."""
        number = len(self.calls)
        self.calls.append((operation, str(place)))
        if self.kind == "kill" and number >= self.number:
            raise Killed
        if number != self.number:
            return effect(data)
        if self.kind == "damaged":
            return self._flipped(effect(None)) if data is None else effect(self._flipped(data))
        if self.kind == "short":
            rows = effect(data)
            return self._random.sample(rows, self._random.randrange(len(rows) or 1))
        # An open would leave its descriptor behind.  A close releases it even if it fails.
        if (self.kind == "hang" and operation != "open") or operation == "close":
            with contextlib.suppress(OSError, ObjectStoreFailed):
                effect(data)
        raise error

    def _flipped(self, data):
        changed = bytearray(data)
        if changed:
            changed[self._random.randrange(len(changed))] ^= 1 << self._random.randrange(8)
        return bytes(changed)

    def in_store(self, store):
        return _Store(store, self)

    @contextlib.contextmanager
    def in_system_calls(self, *roots: Path):
        """Pass all system calls below these directories through this fault.

        Syncs do nothing, to save time.
        """
        paths = {}
        prefixes = tuple(map(str, roots))

        def patched(name, real):
            def call(first, *rest, **options):
                place = paths.get(first, "") if name in WITH_DESCRIPTOR else str(first)
                if not place.startswith(prefixes):
                    return real(first, *rest, **options)

                def effect(data):
                    if name == "close":
                        del paths[first]
                    if data is not None:
                        return real(first, data, *rest[1:])
                    return None if "sync" in name else real(first, *rest, **options)

                number = errno.EIO if self.kind == "error" else errno.ETIMEDOUT
                error = OSError(number, os.strerror(number))
                data = rest[0] if name == "pwrite" else None
                result = self.call(name, place, effect, error, data)
                if name == "open":
                    paths[result] = place
                return result

            return call

        try:
            with pytest.MonkeyPatch.context() as patch:
                for name in (*WITH_PATH, *WITH_DESCRIPTOR):
                    patch.setattr(os, name, patched(name, getattr(os, name)))
                yield
        finally:
            for descriptor in paths:
                os.close(descriptor)


class _Store:
    def __init__(self, inner, fault):
        self.inner = inner
        self.url = inner.url
        self.endpoint_advice = inner.endpoint_advice
        self._fault = fault

    def _call(self, operation, key, effect, data=None):
        error = ObjectStoreFailed(self.url, UNAVAILABLE, "the request failed")
        return self._fault.call(operation, key, effect, error, data)

    def put(self, key, chunks):
        self._call("put", key, lambda data: self.inner.put(key, [data]), b"".join(chunks))

    def get(self, key, position, size):
        return self._call("get", key, lambda _: self.inner.get(key, position, size))

    def list(self, prefix):
        return iter(self._call("list", prefix, lambda _: [*self.inner.list(prefix)]))

    def delete(self, key):
        self._call("delete", key, lambda _: self.inner.delete(key))
