"""Copy the programs of examples/ into the guides: `make examples`.

A guide shows a program with a line that is only a link to its file, and a code block below it.
This module fills that block with the file, without the docstring, which the guide replaces.
"""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
GUIDES = sorted(ROOT.glob("docs/*/*.md"))
SHOWN = re.compile(
    r"^(?P<head>\[(?P<path>examples/\S+)\]\(\.\./\.\./(?P=path)\):\n\n```\w+\n).*?^```",
    re.M | re.S,
)
DOCSTRING = re.compile(r'\A""".*?"""\n+', re.S)


def with_programs(page: str) -> str:
    """Return the text of a page, with the present text of each program that it shows."""

    def block(found: re.Match[str]) -> str:
        program = (ROOT / found["path"]).read_text("utf-8")
        return f"{found['head']}{DOCSTRING.sub('', program)}```"

    return SHOWN.sub(block, page)


if __name__ == "__main__":
    for guide in GUIDES:
        guide.write_text(with_programs(guide.read_text("utf-8")), "utf-8")
