"""Calls librdkafka's C API, for the requests in which confluent-kafka has faults.

The functions and structures are librdkafka's stable interface.  The only private fact is that a
client's first field is its `rd_kafka_t`.  So the extra `kafka` allows only the checked versions.
"""

import ctypes
from contextlib import ExitStack
from ctypes import c_int, c_size_t, c_void_p
from functools import cache
from typing import Any

from confluent_kafka import KafkaError, KafkaException, cimpl

ANY_OPERATION = 0


class NativePointer(c_void_p):
    """A pointer.  ctypes would turn a plain `c_void_p` into an int, and pass that as 32 bits."""


class NativeRequest:
    """An admin request.  The end of `stack` frees its memory, and that of its answer."""

    def __init__(self, stack: ExitStack, client: object, timeout_ms: int) -> None:
        self._stack = stack
        self._handle = NativePointer.from_address(id(client) + object.__basicsize__)
        self._queue = self.own("queue", call("queue_new", self._handle))
        self.options = self.own(
            "AdminOptions", call("AdminOptions_new", self._handle, ANY_OPERATION)
        )
        call("AdminOptions_set_request_timeout", self.options, timeout_ms, None, c_size_t(0))

    def own(self, kind: str, pointer: NativePointer) -> NativePointer:
        """Return the pointer, and destroy its object at the end."""
        self._stack.callback(call, f"{kind}_destroy", pointer, result=None)
        return pointer

    def send(self, name: str, *arguments: object) -> None:
        call(name, self._handle, *arguments, self.options, self._queue, result=None)

    def answer(self, name: str, wait_ms: int) -> Any:
        """Wait for the result of the request with this name.  Raises KafkaException."""
        event = call("queue_poll", self._queue, wait_ms)
        if not event:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        self.own("event", event)
        check(call("event_error", event, result=c_int))
        return call(f"event_{name}_result", event)


def check(code: int) -> None:
    """Raise KafkaException unless the code is 0."""
    if code:
        raise KafkaException(KafkaError(code))


def call(name: str, *arguments: object, result: Any = NativePointer) -> Any:
    function = library()[f"rd_kafka_{name}"]
    function.restype = result
    return function(*arguments)


@cache
def library() -> ctypes.CDLL:
    # The extension module resolves the names in the very librdkafka that it has loaded.
    return ctypes.CDLL(cimpl.__file__)
