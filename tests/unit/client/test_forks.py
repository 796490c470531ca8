"""Processes that are forked while a client is open, as some servers and process pools do."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.slow
def test_client_in_child_raises_helpful_error() -> None:
    # Use a new process, so that the client is the first user of gRPC.
    code = "from tests.unit.client.forked import use_in_children; use_in_children()"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

    # The server exits when its stdin closes.
