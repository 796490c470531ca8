"""Ends TCP connections that a library of this process owns and cannot close, such as gRPC's."""

import contextlib
import ipaddress
import os
import socket
from collections.abc import Callable
from typing import NamedTuple

# Linux and macOS both list the descriptors of a process here.
DESCRIPTORS = "/dev/fd"


class Endpoint(NamedTuple):
    """One end of a connection."""

    host: ipaddress.IPv4Address | ipaddress.IPv6Address
    port: int


class ConnectionEnds(NamedTuple):
    """Identifies a connection."""

    local: Endpoint
    remote: Endpoint


def endpoint_of(host: bytes | str, port: int) -> Endpoint:
    """Return an endpoint that is equal for all notations of a packed or written IP address."""
    address = ipaddress.ip_address(host.partition("%")[0] if isinstance(host, str) else host)
    return Endpoint(getattr(address, "ipv4_mapped", None) or address, port)


def shut_down_connections(is_chosen: Callable[[ConnectionEnds], bool]) -> int:
    """Shut down the chosen connections, and return their number.  Their owner then closes them.

    Blocks.  Raises OSError if the process has no free descriptor.
    """
    count = 0
    for descriptor in map(int, os.listdir(DESCRIPTORS)):
        ends = _ends_of(descriptor)
        # Copy no other descriptor: closing the copy of a file would release its locks.
        if ends is None or not is_chosen(ends):
            continue
        try:
            copy = os.dup(descriptor)
        except OSError:
            if _ends_of(descriptor) == ends:
                raise
            continue
        # The owner may have closed the descriptor, and reused its number.  The copy cannot change.
        if _ends_of(copy) != ends:
            os.close(copy)
            continue
        with socket.socket(fileno=copy) as connection, contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
            count += 1
    return count


def _ends_of(descriptor: int) -> ConnectionEnds | None:
    """Return the ends of a connected IP socket; None for any other descriptor."""
    try:
        borrowed = socket.socket(fileno=descriptor)
    except OSError:
        return None
    try:
        local = borrowed.getsockname()
        remote = borrowed.getpeername()
    except OSError:
        return None
    finally:
        borrowed.detach()
    if borrowed.family not in (socket.AF_INET, socket.AF_INET6):
        return None
    return ConnectionEnds(endpoint_of(*local[:2]), endpoint_of(*remote[:2]))
