"""Write measured tables and a plot into the manual, and the headline figures into the README."""

import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from textwrap import fill

from benchmarks.harness.figures import Figure, markdown, number, with_range

ROOT = Path(__file__).parents[2]
PAGE = "docs/operate/performance.md"
PLOT = "docs/operate/performance.png"
WIDTH = 100
# One for each system of the plot.  They differ in brightness too.
COLOURS = ("#1f6fb2", "#55595e", "#b4b9bf")


def write_table(
    name: str,
    method: str,
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    root: Path = ROOT,
) -> None:
    """Replace the named table of the page, and the method below it.

    Also update the rows of the README that have the same label.
    """
    marks = f"<!-- benchmarks.{name} writes from here -->", "<!-- to here -->"
    page = root / PAGE
    before, begin, rest = page.read_text("utf-8").partition(marks[0])
    _, end, after = rest.partition(marks[1])
    if not end:
        raise SystemExit(f"{PAGE} lacks the lines {marks[0]} and {marks[1]}")
    text = f"{markdown(headings, rows)}\n\n{wrapped(method)}"
    page.write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}", "utf-8")
    _update_readme(root / "README.md", rows)


def wrapped(text: str) -> str:
    """Wrap a paragraph.  A date stays whole, and a per cent sign stays with its number."""
    glued = text.replace(" %", "\N{NO-BREAK SPACE}%")
    lines = fill(glued, WIDTH, break_long_words=False, break_on_hyphens=False)
    return lines.replace("\N{NO-BREAK SPACE}", " ")


def grid(figures: Iterable[Figure], corner: str = "") -> tuple[list[str], list[list[str]]]:
    """Return the headings and the rows of a table, from figures that are named `ROW: COLUMN`."""
    cells: dict[str, dict[str, str]] = {}
    for figure in figures:
        row, _, column = figure.name.rpartition(": ")
        cells.setdefault(row, {})[column] = with_range(figure.runs, figure.unit)
    columns = list(dict.fromkeys(column for found in cells.values() for column in found))
    rows = [[row, *(found.get(column, "") for column in columns)] for row, found in cells.items()]
    return [corner, *columns], rows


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
    from matplotlib.figure import Figure as Plot

    row_count = (len(panels) + 1) // 2
    figure = Plot(figsize=(10, 1.7 * row_count), layout="constrained")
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
