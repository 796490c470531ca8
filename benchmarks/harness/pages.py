"""Write measured tables and a plot into the manual, and the headline figures into the README."""

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import fill

from benchmarks.harness.figures import markdown, number

ROOT = Path(__file__).parents[2]
PAGE = "docs/operate/performance.md"
PLOT = "docs/operate/performance.png"
PAGES = (PAGE, "docs/reference/celery.md", "docs/change/measurements.md")
WIDTH = 150
# One for each system of the plot.  They differ in brightness too.
COLOURS = ("#1f6fb2", "#55595e", "#b4b9bf")


def write_table(
    name: str,
    method: str,
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    root: Path = ROOT,
) -> None:
    """Replace the named table in the page that has its marks.

    Also update the rows of the README that have the same label.
    """
    marks = f"<!-- benchmarks.{name} writes from here -->", "<!-- to here -->"
    for page in (root / each for each in PAGES if (root / each).exists()):
        before, begin, rest = page.read_text("utf-8").partition(marks[0])
        _, end, after = rest.partition(marks[1])
        if end:
            text = f"{markdown(headings, rows)}\n\n{fill(method, WIDTH)}"
            page.write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}", "utf-8")
            _update_readme(root / "README.md", rows)
            return
    raise SystemExit(f"{PAGE} lacks the lines {marks[0]} and {marks[1]}")


def _update_readme(readme: Path, rows: Sequence[Sequence[str]]) -> None:
    """A row of the README keeps its number of columns, and shows no ranges."""
    lines = readme.read_text("utf-8").split("\n")
    for label, *cells in rows:
        for place, line in enumerate(lines):
            if line.startswith(f"| {label} |"):
                medians = [cell.partition(" (")[0] for cell in cells[: line.count("|") - 2]]
                lines[place] = f"| {' | '.join((label, *medians))} |"
    readme.write_text("\n".join(lines), "utf-8")


def write_plot(
    panels: Mapping[str, Mapping[str, Sequence[float]]], root: Path = ROOT, path: str = PLOT
) -> None:
    """Draw a panel for each title.

    Each system gets a bar for the median of its runs, and a line for their range.
    """
    # Imported here because it takes a second to load.  Not pyplot, which looks for a screen.
    from matplotlib.figure import Figure

    row_count = (len(panels) + 1) // 2
    figure = Figure(figsize=(10, 1.7 * row_count), layout="constrained")
    for place, (title, runs) in enumerate(panels.items(), 1):
        axes = figure.add_subplot(row_count, 2, place)
        for (system, values), colour in zip(runs.items(), COLOURS, strict=False):
            median = statistics.median(values)
            spread = [[median - min(values)], [max(values) - median]]
            axes.barh(system, median, xerr=spread, color=colour, capsize=3)
            axes.text(max(values), system, f"  {number(median)}", va="center")
        axes.set_title(title, loc="left", fontsize=10)
        axes.set_xlim(0, 1.25 * max(map(max, runs.values())))
        axes.invert_yaxis()
        axes.set_xticks([])
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    figure.savefig(root / path, dpi=100)
