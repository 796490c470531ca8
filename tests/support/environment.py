"""A fixture for the conftest.py of each directory whose tests call the command line in process."""

import os

import pytest


@pytest.fixture(autouse=True)
def without_distlog_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the developer's DISTLOG_ variables, which would configure the commands."""
    for name in list(os.environ):
        if name.startswith("DISTLOG_"):
            monkeypatch.delenv(name)
