"""Reads the kernel's byte counters of a gRPC channel, because grpcio shows only whole messages.

grpcio does not reveal its sockets either.  But it copies a channel's keepalive timeout to the
socket's TCP_USER_TIMEOUT.  So each channel gets a timeout that differs from all others by some
milliseconds, its *mark*, and this module looks for the descriptor with that value.

This works only on Linux.
"""

import contextlib
import ctypes
import itertools
import os
import socket
import struct
import sys
from collections import defaultdict, deque
from functools import cache
from typing import NamedTuple
from weakref import WeakValueDictionary

DESCRIPTORS = "/proc/self/fd"
# Of Linux's `struct tcp_info`: unacked, last_data_sent, last_data_recv, rtt, rttvar, bytes_acked,
# bytes_received, notsent_bytes and min_rtt.
TCP_INFO = struct.Struct("=24xI16xI4xI12xII44xQQ8xII")
# The `min_rtt` of a socket that has never connected.
NO_ROUND_TRIP = 0xFFFF_FFFF
# So many free marks are collected at once, because that takes a look at every descriptor.
FREE_MARK_COUNT = 200


class Traffic(NamedTuple):
    """The state of a TCP connection."""

    received_size: int = 0
    # The sent bytes that the peer's kernel has acknowledged.
    acknowledged_size: int = 0
    # Whether further bytes wait to be sent or acknowledged.
    has_backlog: bool = False
    # The times since the last byte in each direction.
    received_age_s: float = 0.0
    sent_age_s: float = 0.0
    # A high estimate of the current round trip, and the shortest one so far.
    round_trip_s: float = 0.0
    round_trip_min_s: float = 0.0


@cache
def has_counters() -> bool:
    """Return whether the kernel counts bytes.  Sandboxes that imitate Linux may not."""
    if not hasattr(socket, "TCP_USER_TIMEOUT") or not os.path.isdir(DESCRIPTORS):
        return False
    with contextlib.suppress(OSError), socket.socket() as unused:
        info = _option(unused.fileno(), socket.TCP_INFO, TCP_INFO.size)
        return bool(info) and TCP_INFO.unpack(info)[-1] == NO_ROUND_TRIP
    return False


class MarkedSocket:
    """The socket of one channel.  Use it only if `has_counters`."""

    def __init__(self, timeout_ms: int) -> None:
        """Choose `mark_ms`: the keepalive timeout for the channel, a little above `timeout_ms`."""
        self._descriptor = -1
        self.mark_ms = _take_mark(timeout_ms)
        # Two threads may have collected the same marks.
        while _MARKED.setdefault(self.mark_ms, self) is not self:
            self.mark_ms = _take_mark(timeout_ms)

    def traffic(self, *, may_search: bool) -> Traffic | None:
        """Return the state of the socket; None if it is not known.

        Args:
            may_search: Whether to look at all descriptors of the process, if necessary.
        """
        if may_search and not self._is_known():
            self._search()
        info = _option(self._descriptor, socket.TCP_INFO, TCP_INFO.size)
        if not info or not self._is_known():
            return None
        in_flight, sent_ms, received_ms, mean_us, deviation_us, *rest = TCP_INFO.unpack(info)
        acknowledged_size, received_size, unsent_size, least_us = rest
        if least_us == NO_ROUND_TRIP:
            return None
        return Traffic(
            received_size=received_size,
            acknowledged_size=acknowledged_size,
            has_backlog=bool(in_flight or unsent_size),
            received_age_s=received_ms / 1e3,
            sent_age_s=sent_ms / 1e3,
            round_trip_s=(mean_us + 2 * deviation_us) / 1e6,
            round_trip_min_s=least_us / 1e6,
        )

    def shut_down(self) -> None:
        """End the connection.  gRPC then fails its calls, and closes the socket."""
        with contextlib.suppress(OSError):
            # A thread of gRPC can close its descriptor after the check, but not this copy.
            copy = os.dup(self._descriptor)
            if _mark_of(copy) == self.mark_ms:
                _libc().shutdown(copy, socket.SHUT_RDWR)
            os.close(copy)

    def disown(self) -> None:
        """Replace this process's copy of the socket, without ending the connection.

        A forked child does this, or the nodes would not notice the death of its parent.
        """
        if not self._is_known():
            self._search()
        if self._is_known():
            # The number stays taken, because the socket's owner still knows it.
            with contextlib.suppress(OSError), socket.socket() as unconnected:
                os.dup2(unconnected.fileno(), self._descriptor, inheritable=False)

    def _is_known(self) -> bool:
        return _mark_of(self._descriptor) == self.mark_ms

    @staticmethod
    def _search() -> None:
        """Find the sockets of all channels at once, so that many new channels need one search."""
        for descriptor in _descriptors():
            if (found := _MARKED.get(_mark_of(descriptor))) is not None:
                found._descriptor = descriptor


_MARKED: WeakValueDictionary[int, MarkedSocket] = WeakValueDictionary()
# By the timeout that they lie above.
_FREE_MARKS: defaultdict[int, deque[int]] = defaultdict(deque)


def _take_mark(timeout_ms: int) -> int:
    """Return a mark that no channel and no socket has."""
    free = _FREE_MARKS[timeout_ms]
    while True:
        try:
            return free.popleft()
        except IndexError:
            free += _collect_marks(timeout_ms)


def _collect_marks(timeout_ms: int) -> list[int]:
    # A socket outlives its channel for as long as Python keeps one of its calls.
    taken = set(map(_mark_of, _descriptors()))
    # Other libraries use round numbers.
    marks = (mark for mark in itertools.count(timeout_ms) if mark % 100)
    free = (mark for mark in marks if mark not in taken and mark not in _MARKED)
    return list(itertools.islice(free, FREE_MARK_COUNT))


def _descriptors() -> list[int]:
    try:
        return list(map(int, os.listdir(DESCRIPTORS)))
    except OSError:
        return []


def _mark_of(descriptor: int) -> int:
    return int.from_bytes(_option(descriptor, socket.TCP_USER_TIMEOUT, 4), sys.byteorder)


def _option(descriptor: int, name: int, size: int) -> bytes:
    """Return a TCP option; nothing if the descriptor has no such option of this size.

    Python's `socket` would take ownership of the descriptor, and could change or close it.
    """
    value = ctypes.create_string_buffer(size)
    filled = ctypes.c_uint(size)
    failure = _libc().getsockopt(descriptor, socket.IPPROTO_TCP, name, value, ctypes.byref(filled))
    return b"" if failure or filled.value < size else value.raw


@cache
def _libc() -> ctypes.PyDLL:
    # These calls never block, so they keep the GIL.
    return ctypes.PyDLL(None)
