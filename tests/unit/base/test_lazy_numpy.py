"""NumPy loads at its first use.  Most tests need a process that has not imported it."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

import pytest

from distlog.base import lazy_numpy

CHECKSUMS = """
import random, sys
from distlog.records.block import COPY_SIZE, crc32c

for size in 0, 1, COPY_SIZE - 1, COPY_SIZE, 2 * COPY_SIZE + 1:
    data = random.Random(size).randbytes(size)
    assert crc32c(memoryview(data)) == crc32c(bytearray(data)) == crc32c(data)
assert "numpy" not in sys.modules
"""
# Stands for NumPy.  Its import lasts until a fork begins.
SLOW_MODULE = """
from __main__ import importing, forking

importing.set()
forking.wait()
pi = 3
"""
FORK = """
import os, signal, threading
from distlog.base.lazy_numpy import np

importing = threading.Event()
forking = threading.Event()
os.register_at_fork(before=forking.set)
threading.Thread(target=lambda: np.pi).start()
importing.wait()
if not os.fork():
    signal.alarm(20)
    os._exit(np.pi)
assert os.waitstatus_to_exitcode(os.wait()[1]) == 3
"""


@pytest.mark.slow
def test_checksums_are_the_same_without_numpy() -> None:
    subprocess.run([sys.executable, "-c", CHECKSUMS], check=True)


@pytest.mark.slow
def test_child_forked_during_the_import_can_use_numpy(tmp_path: Path) -> None:
    (tmp_path / "numpy.py").write_text(SLOW_MODULE)
    subprocess.run([sys.executable, "-c", FORK], cwd=tmp_path, check=True)


def test_two_readers_may_begin_the_import(monkeypatch: pytest.MonkeyPatch) -> None:
    start = threading.Thread.start
    started = []

    def start_beside_other(thread: threading.Thread) -> None:
        start(thread)
        started.append(thread)
        # The other reader has not started its thread yet.
        lazy_numpy._thread = threading.Thread()

    monkeypatch.setattr(threading.Thread, "start", start_beside_other)
    monkeypatch.setattr(lazy_numpy, "_thread", None)
    monkeypatch.setattr(lazy_numpy, "IMPORT_S", 0)
    monkeypatch.setattr(lazy_numpy, "is_numpy_loaded", lambda: False)
    lazy_numpy.import_numpy_if_due()
    assert [thread.name for thread in started] == ["distlog-import"]
