"""The tracing benchmark runs and reports every figure."""

from __future__ import annotations

import json

import pytest

from benchmarks import tracing


def test_benchmark_reports_every_figure(
    capsys: pytest.CaptureFixture[str],
) -> None:
    tracing.main(["--runs", "1", "--json"])
    figures = json.loads(capsys.readouterr().out)["figures"]
    names = [figure["name"] for figure in figures]
    assert names == [
        "off",
        "not sampled",
        "not sampled by its caller",
        "leader, 7 spans",
        "follower, 2 spans",
        "export of the leader's",
    ]
    assert all(figure["median"] > 0 for figure in figures)
    assert figures[0]["met"] is not None
