"""The site's navigation, which the lists of docs/README.md define."""

import os
import re
from dataclasses import dataclass, field
from pathlib import Path

INDEX = "docs/README.md"
# A page that the index lacks goes to the end of the part for its directory.
DEFAULT_PARTS = {
    "docs/concepts": "Concepts",
    "docs/use": "Guides for programmers",
    "docs/operate": "Guides for operators",
    "docs/reference": "Reference",
    "docs/change": "Contribute",
}
# The pages in this index's table fold under it.
DECISIONS = "docs/decisions/README.md"
ROW = re.compile(r"^\| \[([^\]]+)\]\(([^)#]+)\)", re.M)
ITEM = re.compile(r"^( *)- \[([^\]]+)\]\(([^)#]+)\)", re.M)


@dataclass(frozen=True, slots=True)
class Entry:
    """A page in the navigation, and the pages that fold under it."""

    # Relative to the repository.
    path: str
    # Empty: the title of the page.
    label: str = ""
    children: list[Entry] = field(default_factory=list)


def navigation(root: Path) -> dict[str, list[Entry]]:
    """Return the entries of each part, by its caption."""
    parts = {}
    _, *sections = (root / INDEX).read_text("utf-8").split("\n## ")
    for section in sections:
        entries: list[Entry] = []
        for indent, label, target in ITEM.findall(section):
            siblings = entries[-1].children if indent else entries
            siblings.append(Entry(os.path.normpath(f"docs/{target}"), label))
        parts[section.partition("\n")[0]] = entries
    for entry in all_entries(parts):
        if entry.path == DECISIONS:
            for label, target in ROW.findall((root / DECISIONS).read_text("utf-8")):
                entry.children.append(Entry(f"docs/decisions/{target}", label))
    listed = {entry.path for entry in all_entries(parts)}
    for directory, caption in DEFAULT_PARTS.items():
        for page in sorted((root / directory).glob("*.md")):
            path = f"{directory}/{page.name}"
            if path not in listed:
                parts[caption].append(Entry(path))
    return parts


def all_entries(parts: dict[str, list[Entry]]) -> list[Entry]:
    tops = [entry for entries in parts.values() for entry in entries]
    return tops + [child for entry in tops for child in entry.children]
