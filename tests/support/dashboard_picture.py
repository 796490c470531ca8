"""Draw the top of the dashboard as SVG, from a real Prometheus's answers to its queries.

The tests need no Grafana, so this is not a screenshot.
It draws the same panels with one value for each series.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any

# The series of a query, each with its labels and its value.
Lines = Sequence[tuple[dict[str, str], float]]

# The sizes of Grafana's grid, in pixels: a column, a row, and the gap between panels.
COLUMN = 48
ROW = 26
GAP = 8
# The dashboard is drawn down to this row.
END_ROW = 25
COLORS = ("#73bf69", "#f2cc0c", "#5794f2", "#ff9830", "#f2495c", "#b877d9")
BARS_MAX = 5
PREFIXES = ((1e9, "G"), (1e6, "M"), (1e3, "k"), (1.0, ""))
PARTS_OF_SECONDS = ((1e-3, "m"), (1e-6, "µ"))
UNITS = {"s": "s", "bytes": "B", "Bps": "B/s", "cps": "/s", "reqps": "/s"}


def picture(panels: Sequence[dict[str, Any]], answers: Mapping[str, Lines]) -> str:
    """Return the drawing.  `answers` is keyed by panel title and query letter."""
    width = 24 * COLUMN
    height = END_ROW * ROW
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" '
        'font-family="sans-serif" font-size="12" fill="#ccccdc">',
        f'<rect width="{width}" height="{height}" fill="#111217"/>',
    ]
    for panel in panels:
        place = panel["gridPos"]
        if place["y"] >= END_ROW:
            continue
        panel_width = place["w"] * COLUMN - GAP
        panel_height = place["h"] * ROW - GAP
        lines = [
            (legend(target["legendFormat"], labels), value)
            for target in panel["targets"]
            for labels, value in answers[f"{panel['title']} {target['refId']}"]
        ]
        unit = panel["fieldConfig"]["defaults"]["unit"]
        draw = number if panel["type"] == "stat" else bars
        parts += [
            f'<g transform="translate({place["x"] * COLUMN + GAP // 2} '
            f'{place["y"] * ROW + GAP // 2})">',
            f'<rect width="{panel_width}" height="{panel_height}" rx="3" fill="#181b1f" '
            'stroke="#2c3235"/>',
            f'<text x="8" y="18" font-weight="bold">{escape(panel["title"])}</text>',
            *draw(lines, unit, panel_width, panel_height),
            "</g>",
        ]
    return "\n".join([*parts, "</svg>", ""])


def legend(text: str, labels: Mapping[str, str]) -> str:
    return re.sub(r"\{\{(\w+)\}\}", lambda found: labels.get(found[1], ""), text).strip()


def number(lines: Sequence[tuple[str, float]], unit: str, width: int, height: int) -> Iterator[str]:
    """Draw one value, or the series' name if only the name carries information."""
    name, value = lines[0]
    shown = name if re.fullmatch(r"n\d", name) else with_unit(value, unit)
    place = f'x="{width // 2}" y="{height * 3 // 4}" text-anchor="middle"'
    yield f'<text {place} font-size="36" fill="{COLORS[0]}">{escape(shown)}</text>'


def bars(lines: Sequence[tuple[str, float]], unit: str, width: int, height: int) -> Iterator[str]:
    """Draw a bar for each of the greatest values."""
    greatest = max((value for _, value in lines), default=0.0) or 1.0
    kept = sorted(value for _, value in lines)[-BARS_MAX:]
    shown_lines = [line for line in lines if line[1] >= kept[0]][-BARS_MAX:] if kept else []
    for row, (name, value) in enumerate(shown_lines):
        top = 30 + 27 * row
        color = COLORS[row % len(COLORS)]
        yield f'<text x="8" y="{top + 11}">{escape(name)}</text>'
        shown = with_unit(value, unit)
        yield f'<text x="{width - 8}" y="{top + 11}" text-anchor="end">{escape(shown)}</text>'
        size = round((width - 16) * value / greatest)
        yield f'<rect x="8" y="{top + 16}" width="{size}" height="4" fill="{color}"/>'


def with_unit(value: float, unit: str) -> str:
    """Return a number with a prefix and its unit."""
    if value == int(value) and value < 1000:
        return f"{int(value)} {UNITS.get(unit, '')}".strip()
    prefixes = (*PREFIXES, *PARTS_OF_SECONDS) if unit == "s" else PREFIXES
    size, prefix = next((each for each in prefixes if value >= each[0]), (1.0, ""))
    return f"{value / size:.3g} {prefix}{UNITS.get(unit, '')}".strip()
