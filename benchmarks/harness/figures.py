"""Measured figures, their targets, and Markdown tables of them."""

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

HEADINGS = ("", "median", "least", "greatest", "baseline", "ratio", "target", "")


@dataclass(frozen=True, slots=True)
class Figure:
    """One quantity, measured several times."""

    name: str
    unit: str
    runs: Sequence[float]
    # Another quantity in the same unit, measured in turns with this one.
    baseline_runs: Sequence[float] = ()
    baseline_name: str = ""
    # The target: a bound for the ratio to the baseline, or for the median if there is no baseline.
    at_least: float | None = None
    at_most: float | None = None

    @property
    def median(self) -> float:
        return statistics.median(self.runs)

    @property
    def baseline(self) -> float | None:
        return statistics.median(self.baseline_runs) if self.baseline_runs else None

    @property
    def text(self) -> str:
        return f"{number(self.median)} {self.unit}".strip()

    @property
    def is_met(self) -> bool | None:
        """Tell whether the target is met; None if there is none."""
        if self.at_least is None and self.at_most is None:
            return None
        value = self.median / (self.baseline or 1)
        enough = self.at_least is None or value >= self.at_least
        return enough and (self.at_most is None or value <= self.at_most)


def percentile(values: Iterable[float], share: float) -> float:
    """Return the value below which `share` of the values lie."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


def number(value: float) -> str:
    """Format a number with at most three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:g}"


def with_range(runs: Sequence[float], unit: str) -> str:
    """Format the median of some runs, and the least and the greatest of them."""
    text = f"{number(statistics.median(runs))} {unit}".strip()
    return f"{text} ({number(min(runs))} to {number(max(runs))})" if len(runs) > 1 else text


def markdown(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    lines = ["| " + " | ".join(cells) + " |" for cells in (headings, *rows)]
    lines.insert(1, "|---" * len(headings) + "|")
    return "\n".join(lines)


def table(figures: Sequence[Figure]) -> str:
    """Return a table of figures with their spread, baseline and target."""
    return markdown(HEADINGS, map(_cells, figures))


def _cells(figure: Figure) -> tuple[str, ...]:
    baseline = ratio = target = ""
    if figure.baseline:
        baseline = f"{number(figure.baseline)} ({figure.baseline_name})"
        ratio = f"{figure.median / figure.baseline:.2f}"
    if figure.at_least is not None:
        target = f">= {number(figure.at_least)}"
    elif figure.at_most is not None:
        target = f"<= {number(figure.at_most)}"
    spread = number(min(figure.runs)), number(max(figure.runs))
    verdict = {None: "", True: "met", False: "MISSED"}[figure.is_met]
    return (figure.name, figure.text, *spread, baseline, ratio, target, verdict)
