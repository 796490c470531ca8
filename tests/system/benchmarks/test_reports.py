"""Targets, tables, and the command line of the benchmarks."""

import mmap
import os
import re
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import cast

import pytest

from benchmarks.harness import processes
from benchmarks.harness.figures import Figure, number, table
from benchmarks.harness.pages import PAGE, PLOT, ROOT, grid, wrapped, write_plot, write_table
from benchmarks.harness.program import Bench, run
from benchmarks.harness.rest import held_files
from benchmarks.profiles.instrumented import REST, part_of
from benchmarks.shards import scaling
from benchmarks.usual import report as usual_report

MARKED = "before\n<!-- benchmarks.stubs writes from here -->\n{}\n<!-- to here -->\nafter\n"


@pytest.mark.parametrize(
    ("figure", "is_met"),
    [
        (Figure("a", "us", [4.0, 6.0, 5.0], at_most=5.0), True),
        (Figure("a", "us", [5.1], at_most=5.0), False),
        (Figure("a", "MB/s", [50.0], [100.0], "copy", at_least=0.5), True),
        (Figure("a", "MB/s", [49.0], [100.0], "copy", at_least=0.5), False),
        (Figure("a", "MB/s", [1.0]), None),
    ],
)
def test_target_bounds_median_or_ratio(figure: Figure, is_met: bool | None) -> None:
    assert figure.is_met is is_met


def test_table_shows_missed_target() -> None:
    lines = table([Figure("a", "MB/s", [49.0], [100.0], "copy", at_least=0.5)]).splitlines()
    assert lines[2] == "| a | 49 MB/s | 49 | 49 | 100 (copy) | 0.49 | >= 0.5 | MISSED |"


def test_numbers_have_three_digits() -> None:
    values = (0.0123, 1.234, 12.34, 99.97, 1234567.8)
    assert [number(each) for each in values] == ["0.0123", "1.23", "12.3", "100", "1,230,000"]


def test_usual_targets_need_their_baselines() -> None:
    results = usual_report.Results(["distlog", "release"], "abc123")
    for key, value in (("java-1 rate", 30), ("small-256 record", 2), ("small-2560 record", 5)):
        results.add(key, "distlog", value)
    results.add("java-1 rate", "release", 10)
    for turn, size_mib in ((0, 100), (1, 600), (1, 90), (2, 100)):
        results.add_memory("distlog", turn, size_mib)
    verdicts = [(figure.baseline_name, figure.is_met) for figure in results.targets()]
    assert verdicts == [("abc123", None), ("256 partitions", False), ("", False)]


def test_manual_leaves_out_the_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = tmp_path / PAGE
    readme = tmp_path / "README.md"
    label = "write 100 B, 1 partition"
    page.parent.mkdir(parents=True)
    page.write_text(MARKED.replace("stubs", "usual") + MARKED.replace("stubs", "usual.costs"))
    readme.write_text(f"| {label} | 0 |")
    monkeypatch.setattr(usual_report, "write_table", partial(write_table, root=tmp_path))
    plots: list[object] = []
    monkeypatch.setattr(usual_report, "write_plot", plots.append)
    results = usual_report.Results(["distlog", "release"], "abc123")
    for system, value in (("distlog", 1), ("distlog", 2), ("distlog", 6), ("release", 7)):
        results.add("small-1 rate", system, value)
    results.problems.append(("release", "small-1", "failed"))
    results.write("Method.")
    assert f"| {label} | 2 records/s (1 to 6) |\n" in page.read_text()
    assert plots == [{f"{label}\nrecords/s, more is better": {"distlog": [1, 2, 6]}}]
    assert readme.read_text() == f"| {label} | 2 records/s |"
    assert "abc123" not in page.read_text()
    assert results.comparison().count("abc123") == 3


def test_write_replaces_table_and_headline(tmp_path: Path) -> None:
    page = tmp_path / PAGE
    readme = tmp_path / "README.md"
    page.parent.mkdir(parents=True)
    page.write_text(MARKED.format("old"))
    readme.write_text("| read | 1 MB/s |\n| other | 2 |\n| read | 1 | 2 |\n")
    write_table("stubs", "Method.", ["", "a", "b"], [["read", "3 MB/s", "4 MB/s"]], tmp_path)
    written = "\n|  | a | b |\n|---|---|---|\n| read | 3 MB/s | 4 MB/s |\n\nMethod.\n"
    assert page.read_text() == MARKED.format(written)
    assert readme.read_text() == "| read | 3 MB/s |\n| other | 2 |\n| read | 3 MB/s | 4 MB/s |\n"
    with pytest.raises(SystemExit, match="lacks the lines"):
        write_table("operations", "", [], [], tmp_path)
    assert page.read_text() == MARKED.format(written)


def test_method_names_a_host_that_gets_busy_during_the_run(monkeypatch, capsys):
    # user, nice, system, idle, iowait, irq, softirq, steal
    ticks = [0] * 8
    monkeypatch.setattr(processes, "_ticks", ticks.copy)

    def section(_bench):
        ticks[:] = [50, 0, 25, 80, 20, 0, 0, 25]
        return [Figure("a", "us", [1.0])]

    run(None, {"one": section}, ["--quick"])
    assert "the host withheld 25 % of the CPU time" in capsys.readouterr().out


def test_readme_repeats_figures_of_the_manual() -> None:
    page, readme = ((ROOT / name).read_text("utf-8") for name in (PAGE, "README.md"))
    rows = re.findall(r"^\| [^|]+ \| \d.+ \|$", readme, re.M)
    assert rows
    medians = re.sub(r" \([\d.,]+ to [\d.,]+\)", "", page)
    assert [row for row in rows if row not in medians] == []


def test_each_table_has_a_program() -> None:
    sources = "".join(path.read_text("utf-8") for path in (ROOT / "benchmarks").rglob("*.py"))
    written = re.findall(r'write_table\(\s*"([\w.]+)"', sources)
    marked = re.findall(r"<!-- benchmarks\.(\S+) writes", (ROOT / PAGE).read_text("utf-8"))
    assert sorted(marked) == sorted(written)


def test_figures_are_from_a_supported_python() -> None:
    minors = re.findall(r"Python\s3\.(\d+)", (ROOT / PAGE).read_text("utf-8"))
    assert min(map(int, minors)) >= 14


@pytest.mark.parametrize("word", ["2027-01-09", "1234567 %"])
def test_method_is_wrapped_between_words(word: str) -> None:
    assert wrapped(f"{'x' * 92} {word}") == f"{'x' * 92}\n{word}"


def test_grid_leaves_missing_cells_empty() -> None:
    figures = [Figure("a: x", "s", [1, 2, 4]), Figure("a: y", "s", [5]), Figure("b: y", "", [6])]
    rows = [["a", "2 s (1 to 4)", "5 s"], ["b", "", "6"]]
    assert grid(figures, "load") == (["load", "x", "y"], rows)


def test_plot_is_a_picture(tmp_path: Path) -> None:
    (tmp_path / PLOT).parent.mkdir(parents=True)
    write_plot({"write": {"distlog": [1, 2, 6], "Kafka": [3]}}, tmp_path)
    assert (tmp_path / PLOT).read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize("is_mapped", [False, True])
def test_deleted_file_is_held_until_closed(tmp_path: Path, is_mapped: bool) -> None:
    path = tmp_path / "a segment"
    path.write_bytes(b"records")
    with ExitStack() as stack:
        file = stack.enter_context(path.open("r+b"))
        if is_mapped:
            stack.enter_context(mmap.mmap(file.fileno(), 0))
            file.close()
        assert held_files(tmp_path, [os.getpid()]) == []
        path.unlink()
        assert set(held_files(tmp_path, [os.getpid()])) == {f"{path} (deleted)"}
    assert held_files(tmp_path, [os.getpid()]) == []


def test_only_whole_runs_are_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    written: list[Figure] = []

    def write(figures: Sequence[Figure], _method: str) -> None:
        written.extend(figures)

    sections = {name: lambda _, name=name: [Figure(name, "s", [1.0])] for name in "ab"}
    run("", sections, ["--quick", "--only", "b", "--directory", str(tmp_path)], write)
    assert capsys.readouterr().out.splitlines()[4:] == ["| b | 1 s | 1 | 1 |  |  |  |  |"]
    run("", sections, ["--write", "--quick"], write)
    assert written == []
    run("", sections, ["--write"], write)
    assert [figure.name for figure in written] == ["a", "b"]
    assert list(tmp_path.iterdir()) == []


def test_small_disk_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="name another --directory"):
        Bench(tmp_path, "quick", 1).require_space(1 << 60)


@pytest.mark.parametrize(
    ("files", "package"),
    [
        (["/distlog/distlog/cluster/raft/voter.py", "/x/numpy/core.py"], "cluster/raft"),
        (["/x/distlog/cluster/raft/voter.py", "/x/pysyncobj/syncobj.py"], "pysyncobj"),
        (["/x/distlog/state/machine.py", "/distlog/.venv/lib/numpy/core.py"], "state"),
        (["/x/distlog/cli/serve.py", "/x/asyncio/runners.py"], REST),
        (["<frozen importlib._bootstrap>", "/x/distlog/records/block.py"], None),
    ],
)
def test_sample_counts_for_innermost_package(files: list[str], package: str | None) -> None:
    frame = None
    for file in files:
        frame = SimpleNamespace(f_code=SimpleNamespace(co_filename=file), f_back=frame)
    assert part_of(cast(FrameType, frame)) == package


@pytest.mark.parametrize(
    ("used", "busy_percent", "counts"), [(1.0, 50, True), (0.05, 50, False), (1.0, 99, False)]
)
def test_scaling_counts_only_saturated_leaders(used, busy_percent, counts):
    places = [SimpleNamespace(address=each) for each in "ab"]
    sample = scaling.Sample(100, {"a": 1.0, "b": used, "follower": 0.0}, busy_percent)
    assert (not scaling.flaw_of(sample, places)) is counts


def test_scaling_writes_ratios_into_the_manual(tmp_path):
    (tmp_path / scaling.PLOT).parent.mkdir(parents=True)
    page = tmp_path / PAGE
    page.write_bytes((ROOT / PAGE).read_bytes())
    (tmp_path / "README.md").write_text("")
    gains = scaling.gain_figures("writes", {1: [50], 2: [95], 3: [120]}, at_least=2.5)
    assert [each.is_met for each in gains] == [None, None, False]
    scaling.write([*gains, Figure("a cost", "ms", [7])], "Method.", tmp_path)
    text = page.read_text("utf-8")
    assert "| writes | 1 x | 1.9 x | 2.4 x |" in text
    assert "| a cost | 7 ms |" in text
    assert (tmp_path / scaling.PLOT).exists()
