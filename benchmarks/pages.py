"""Write measured tables into docs/operate/performance.md, and their headline figures into the README."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from textwrap import fill

from benchmarks.figures import markdown

ROOT = Path(__file__).parents[1]
PAGE = "docs/operate/performance.md"
WIDTH = 150


def write_table(
    program: str,
    method: str,
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    root: Path = ROOT,
) -> None:
    """Replace a program's table in the page.  Rows of the README with the same label get the row's first figure."""
    marks = f"<!-- benchmarks.{program} writes from here -->", "<!-- to here -->"
    before, begin, rest = (root / PAGE).read_text("utf-8").partition(marks[0])
    _, end, after = rest.partition(marks[1])
    if not end:
        raise SystemExit(f"{PAGE} lacks the lines {marks[0]} and {marks[1]}")
    text = f"{markdown(headings, rows)}\n\n{fill(method, WIDTH)}"
    (root / PAGE).write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}", "utf-8")
    lines = (root / "README.md").read_text("utf-8").split("\n")
    for label, figure, *_ in rows:
        start = f"| {label} |"
        lines = [f"{start} {figure} |" if line.startswith(start) else line for line in lines]
    (root / "README.md").write_text("\n".join(lines), "utf-8")
