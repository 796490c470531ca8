"""The log that the tests of a file share."""

from collections.abc import Iterator

import pytest

import distlog
from distlog import SyncClient


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SyncClient]:
    with distlog.open(tmp_path_factory.mktemp("log"), durability="os") as opened:
        yield opened


@pytest.fixture
def rows_with_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let scans return the rows that do not fit their inferred columns, as exports write them."""
    monkeypatch.setattr("distlog.client.frames.calls._complete", lambda step, _decoder: step())
