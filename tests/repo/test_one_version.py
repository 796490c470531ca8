"""The manual describes the current version.  Only a few pages name older ones."""

import re

import pytest

from distlog import __version__
from docs.site.command_pages import command_pages
from docs.site.python_pages import python_pages
from tests.repo.pages import PAGES
from tests.support.paths import ROOT

# These may name older versions, like the decisions, which PAGES leaves out.
HISTORY = ("CHANGELOG.md", "docs/operate/upgrades.md", "docs/change/")
CHANGELOG = (ROOT / "CHANGELOG.md").read_text("utf-8")
OLDER = set(re.findall(r"^## (\d+\.\d+\.\d+) ", CHANGELOG, re.M)) - {__version__}
# Three numbers that are no part of an address, or two behind a word that makes them a version.
VERSION = re.compile(
    r"(?<![\d.])\d+\.\d+\.\d+(?!\.?\d)|(?:(?<=distlog )|(?<=[Vv]ersion ))\d+\.\d+(?!\.?\d)"
)
MEASUREMENT = re.compile(r"<!-- benchmarks\.\S+ writes from here -->.*?<!-- to here -->", re.S)


def lines_with_older_versions(text: str) -> list[str]:
    return [
        line
        for line in MEASUREMENT.sub("", text).splitlines()
        if any({found, f"{found}.0"} & OLDER for found in VERSION.findall(line))
    ]


def test_pages_name_no_older_version() -> None:
    written = {page.relative_to(ROOT).as_posix(): page.read_text("utf-8") for page in PAGES}
    found = [
        f"{name}: {line}"
        for name, text in (written | command_pages() | python_pages()).items()
        if not name.startswith(HISTORY)
        for line in lines_with_older_versions(text)
    ]
    assert found == [], "move each note to CHANGELOG.md"


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        ("Upgrade the clients of 0.5.0.", True),
        ("docker push REGISTRY/distlog:0.7.0", True),
        ("Version 0.6 lacks it", True),
        (f"distlog-{__version__}-py3-none-any.whl", False),
        ("0.5 s, kafka-go 0.4.51, version 0.3.17, 10.0.1.0 and 0.1.0.7", False),
        ("<!-- benchmarks.speed writes from here -->\n| 0.7.0 |\n<!-- to here -->", False),
    ],
)
def test_older_version_is_recognized(text: str, is_found: bool) -> None:
    assert bool(lines_with_older_versions(text)) == is_found
