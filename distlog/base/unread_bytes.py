"""Asks the kernel whether the reader of a pipe or a socket has taken all bytes."""

import fcntl
import os
import stat
import termios

# The request for the number of unread bytes, by the type of the file.
REQUESTS = {stat.S_IFIFO: termios.FIONREAD, stat.S_IFSOCK: termios.TIOCOUTQ}


def has_unread_bytes(file: int) -> bool:
    """Tell whether bytes wait in this output; False for a regular file or a terminal.

    Raises OSError if the system cannot tell.
    """
    request = REQUESTS.get(stat.S_IFMT(os.fstat(file).st_mode))
    return request is not None and any(fcntl.ioctl(file, request, bytes(4)))
