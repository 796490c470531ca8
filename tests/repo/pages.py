"""The pages of the manual, and the commands in them."""

from __future__ import annotations

import re

from tests.support.paths import ROOT

PAGES = [
    *(ROOT / name for name in ("README.md", "ARCHITECTURE.md", "CHANGELOG.md", "SECURITY.md")),
    ROOT / "CONTRIBUTING.md",
    *sorted((ROOT / "docs").glob("*.md")),
    *sorted((ROOT / "docs" / "use").glob("*.md")),
    *sorted((ROOT / "docs" / "operate").glob("*.md")),
    *sorted((ROOT / "docs" / "change").glob("*.md")),
]
BLOCK = re.compile(r"^```\w*\n(.*?)^```", re.M | re.S)


def commands_of_code(text: str) -> list[str]:
    """Return the lines of a page's code blocks."""
    return [line for block in BLOCK.findall(text) for line in block.splitlines()]
