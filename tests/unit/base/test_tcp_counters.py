"""The marks by which channels find their sockets."""

import socket

import pytest

from distlog.base.tcp_counters import FREE_MARK_COUNT, MarkedSocket, has_counters

TIMEOUT_MS = 70_000
pytestmark = pytest.mark.skipif(not has_counters(), reason="needs the TCP counters of Linux")


def marks_of_short_channels():
    return {MarkedSocket(TIMEOUT_MS).mark_ms for _ in range(3 * FREE_MARK_COUNT)}


def test_socket_that_outlives_its_channel_keeps_its_mark():
    """Otherwise a later channel would watch that socket instead of its own."""
    mark_ms = MarkedSocket(TIMEOUT_MS).mark_ms
    with socket.socket() as left_over:
        left_over.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, mark_ms)
        assert mark_ms not in marks_of_short_channels()
    assert mark_ms in marks_of_short_channels()


def test_channel_without_socket_keeps_its_mark():
    unconnected = MarkedSocket(TIMEOUT_MS)
    assert unconnected.mark_ms not in marks_of_short_channels()


def test_marks_stay_near_the_timeout():
    marks = marks_of_short_channels()
    assert TIMEOUT_MS < min(marks) < max(marks) < TIMEOUT_MS + 2 * FREE_MARK_COUNT
