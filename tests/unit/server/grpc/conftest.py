"""Runs tests of permissions twice: with direct calls, and with relayed ones."""

import pytest

from tests.support import secured_server


@pytest.fixture(params=["direct", pytest.param("relayed", marks=pytest.mark.slow)])
def both_ways(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secured_server, "IS_RELAYED", request.param == "relayed")
