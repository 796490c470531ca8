"""Threads share the variable that switches gRPC's fork support off."""

import os
from concurrent.futures import ThreadPoolExecutor

from distlog.client.process import forks
from distlog.client.process.forks import FORKS, SUPPORT_VARIABLE


def test_threads_connect_at_once(monkeypatch):
    monkeypatch.delenv(SUPPORT_VARIABLE, raising=False)

    def connect(_number):
        with FORKS.beginning():
            # A system call lets the other threads run.
            os.listdir()
            return os.environ.get(SUPPORT_VARIABLE)

    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(connect, range(1000))) == {"0"}
    assert SUPPORT_VARIABLE not in os.environ


def test_connection_outwaits_an_interrupted_fork(monkeypatch):
    def connect():
        with FORKS.beginning():
            return os.environ[forks.SUPPORT_VARIABLE]

    monkeypatch.setattr(forks, "LOCK_TIMEOUT_S", 0)
    monkeypatch.delenv(forks.SUPPORT_VARIABLE, raising=False)
    with ThreadPoolExecutor() as pool, FORKS.lock:
        assert pool.submit(connect).result(timeout=20) == "0"
    assert forks.SUPPORT_VARIABLE not in os.environ
