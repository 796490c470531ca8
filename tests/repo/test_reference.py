"""The tables of settings and errors in the docs."""

from pathlib import Path

import pytest

from distlog.errors import DistlogError, all_errors
from distlog.node.config import SETTINGS
from docs.generate.reference import CHAPTERS, PAGES, error_tree


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_page_is_generated_from_code(page: Path) -> None:
    written = "\n".join(PAGES[page]()) + "\n"
    assert page.read_text("utf-8") == written, "if the change is meant: make reference"


def test_error_tree_has_each_class_below_its_base() -> None:
    tree = "\n".join(error_tree())
    assert "\n  - [NoLeader](#no_leader)\n    - [ShardUnavailable](#shard_unavailable)\n" in tree
    assert [error for error in all_errors() if tree.count(f"[{error.__name__}]") != 1] == []


def test_every_chapter_begins_with_a_setting() -> None:
    names = [setting.name for setting in SETTINGS]
    assert [name for name in names if name in CHAPTERS] == list(CHAPTERS)
    assert names[0] in CHAPTERS


@pytest.mark.parametrize("error", all_errors(), ids=lambda error: error.reason)
def test_every_error_has_a_description(error: type[DistlogError]) -> None:
    # A dataclass without a docstring has its signature in place of one.
    assert not (error.__doc__ or "").startswith(f"{error.__name__}(")
