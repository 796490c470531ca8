"""The request growth benchmark runs.  No timings are asserted."""

from __future__ import annotations

import pytest

from benchmarks import request_growth


def test_prints_a_row_for_each_request(capsys: pytest.CaptureFixture[str]) -> None:
    request_growth.main(["--count", "2", "--only", "Commit"])
    rows = capsys.readouterr().out.splitlines()[2:]
    assert [row.split()[1] for row in rows] == ["OffsetCommit", "log.v1.Groups.CommitOffsets"]
