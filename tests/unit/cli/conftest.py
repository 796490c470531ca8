"""Fixtures for CLI tests: sample directories, and an environment without distlog's variables."""

from pathlib import Path

import pytest

from tests.support.directories import Capture, imported, two_segments
from tests.support.environment import without_distlog_variables  # noqa: F401 (a fixture)


@pytest.fixture
def node(tmp_path: Path, capsys: Capture) -> Path:
    """The data directory of a node that never ran, with the records of the legacy directory."""
    path = imported(tmp_path)
    capsys.readouterr()
    return path


@pytest.fixture
def log_path(tmp_path: Path) -> Path:
    """The directory of one log: 20 records in two segments."""
    return two_segments(tmp_path)
