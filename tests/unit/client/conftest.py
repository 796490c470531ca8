"""Keeps the machine's speed out of the tests of producers."""

import math

import pytest


@pytest.fixture(autouse=True)
def no_timed_yields(monkeypatch):
    """Otherwise a pause of the machine sends a block in the middle of a test's records."""
    monkeypatch.setattr("distlog.client.producing.producer.YIELD_INTERVAL_S", math.inf)
