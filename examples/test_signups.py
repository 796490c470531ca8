"""Tests signups.py, with an empty log for each test.  Run it with pytest."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import signups

import distlog


@pytest.fixture(autouse=True)
def log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[distlog.SyncClient]:
    with distlog.open(tmp_path / "log") as log:
        log.create_topic("mail")
        monkeypatch.setattr(signups, "log", log)
        yield log


def run_next_job(log: distlog.SyncClient, handler: Callable[[distlog.Job], None]) -> None:
    with log.queue("mail", group="senders") as jobs:
        (job,) = jobs.take(1, timeout_s=5)
        handler(job)
        job.accept()


@pytest.mark.parametrize("address", ["ann@example.org", "bob@example.org"])
def test_new_user_gets_one_mail(log: distlog.SyncClient, address: str) -> None:
    signups.sign_up(address)
    run_next_job(log, signups.send)
    assert signups.sent.pop() == address
    assert log.describe_topic("mail").record_count == 1


def test_error_of_the_handler_reaches_the_test(log: distlog.SyncClient) -> None:
    signups.sign_up("zoë@example.org")
    with pytest.raises(UnicodeDecodeError):
        run_next_job(log, signups.send)
