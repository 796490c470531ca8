"""The authorization benchmark runs and reports its targets."""

from __future__ import annotations

import json

import pytest

from benchmarks import authorization


def test_benchmark_reports_its_targets(
    capsys: pytest.CaptureFixture[str],
) -> None:
    authorization.main(["--runs", "1", "--json"])
    figures = json.loads(capsys.readouterr().out)["figures"]
    assert len(figures) == 1 + 4 * 3
    targets = [figure for figure in figures if figure["met"] is not None]
    assert len(targets) == 6
    assert all(figure["median"] > 0 for figure in figures)
