"""Exit codes and messages of commands that refuse their input."""

import contextlib
import socket
from collections.abc import Iterator

from tests.support.process_cluster import (
    random_host,
)
from tests.system.commands import Finished

EXIT_FAILED = 1
EXIT_USAGE = 2


def complaint(finished: Finished, status: int) -> str:
    """Return the command's single error line."""
    assert finished.status == status, finished
    line = finished.complaint
    assert line.startswith("distlog: error: ")
    return line


@contextlib.contextmanager
def taken_port() -> Iterator[str]:
    """Yield an address that is already in use."""
    host = random_host()
    with socket.create_server((host, 0)) as server:
        yield f"{host}:{server.getsockname()[1]}"
