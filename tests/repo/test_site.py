"""The site has every page and every command, and a broken link fails its build."""

import subprocess
import sys
from pathlib import Path

from distlog.cli.main import COMMANDS, parser_of
from docs.site.command_pages import command_pages
from docs.site.navigation import Entry, all_entries, navigation
from docs.site.parts import INTERNAL
from tests.support.paths import ROOT

BUILD = """
import pathlib, sys
from docs.site.build import run_sphinx
sys.exit(run_sphinx(pathlib.Path(sys.argv[1]), "dummy"))
"""


def test_navigation_follows_the_index_and_misses_no_page(tmp_path: Path) -> None:
    (tmp_path / "docs/concepts").mkdir(parents=True)
    (tmp_path / "docs/README.md").write_text(
        "# Pages\n## Concepts\n- [C](concepts/c.md): see [a](concepts/a.md)\n"
        "  - [B](concepts/b.md)\n## More\n- [D](../d.md)\n"
    )
    for name in "abc":
        (tmp_path / f"docs/concepts/{name}.md").touch()
    folded = Entry("docs/concepts/c.md", "C", [Entry("docs/concepts/b.md", "B")])
    assert navigation(tmp_path) == {
        "Concepts": [folded, Entry("docs/concepts/a.md")],
        "More": [Entry("d.md", "D")],
    }


def test_internal_pages_are_the_last_part() -> None:
    parts = navigation(ROOT)
    caption, last = parts.popitem()
    assert caption == "Contribute"
    internal = [entry.path for entry in all_entries({caption: last})]
    assert "docs/decisions/raft.md" in internal
    assert [path for path in internal if not path.startswith(INTERNAL)] == []
    assert [entry.path for entry in all_entries(parts) if entry.path.startswith(INTERNAL)] == []


def test_reference_has_every_flag() -> None:
    pages = command_pages()
    for command in COMMANDS:
        page = pages[f"commands/{command.name}.md"] + pages["commands/index.md"]
        assert {flag for flag in parser_of(command).flags() if flag not in page} <= {"-h", "--help"}


def test_broken_links_fail_the_build(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "other.md").write_text("---\norphan: true\n---\n# Other\n## A `part`\n")
    (source / "README.md").write_text(
        "# Start\n[a](other.md#a-part) [b](no-page.md) [c](other.md#no-part) [d](#no-heading) "
        "[e](no-file.txt) ![f](no-image.png)\n"
    )
    command = [sys.executable, "-c", BUILD, source]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    for target in "no-page", "no-part", "no-heading", "no-file", "no-image":
        assert target in done.stderr
    assert "a-part" not in done.stderr
