"""The pages of the manual, and the commands in them."""

import re

from tests.support.paths import ROOT

# Decisions have checks of their own, and templates become pages.
NO_PAGES = ("decisions", "generate")
PAGES = [
    *(ROOT / name for name in ("README.md", "ARCHITECTURE.md", "CHANGELOG.md", "SECURITY.md")),
    ROOT / "CONTRIBUTING.md",
    ROOT / "examples" / "README.md",
    *sorted(page for page in ROOT.glob("docs/**/*.md") if page.parent.name not in NO_PAGES),
]
BLOCK = re.compile(r"^```\w*\n(.*?)^```", re.M | re.S)
CONSOLE = re.compile(r"^```console\n(.*?)^```", re.M | re.S)
# A command after its prompt, with its continuation lines.
TYPED = re.compile(r"^\$ ((?:.*\\\n)*.*\n)", re.M)


def without_output(text: str) -> str:
    """Return a page in which each `console` block is a plain block of its commands."""
    return CONSOLE.sub(lambda block: f"```\n{''.join(TYPED.findall(block[1]))}```", text)


def commands_of_code(text: str) -> list[str]:
    """Return the lines of a page's code blocks, without the output of commands."""
    return [line for block in BLOCK.findall(without_output(text)) for line in block.splitlines()]
