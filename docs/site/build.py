"""Build the manual as a site: `make docs`.

Copies the pages to a directory, adds the navigation and the reference, and runs Sphinx there.
So the pages in the repository need nothing but plain Markdown.  Every warning fails the build.
"""

import argparse
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

from sphinx.cmd.build import build_main

from docs.site.command_pages import command_pages
from docs.site.navigation import INDEX, Entry, all_entries, navigation
from docs.site.python_pages import python_pages

ROOT = Path(__file__).resolve().parents[2]
# The target of a link without a scheme.
LINK = re.compile(r"\]\(([^)#:\s]+)[)#]")
# The front matter of a page outside the navigation, such as a README among the tests.
UNLISTED = "---\norphan: true\n---\n"


def build(directory: Path, builder: str) -> int:
    """Write the site to `directory`/html, and return the exit code of Sphinx."""
    source = directory / "source"
    pages = manual_pages(ROOT)
    for name, text in (python_pages() | command_pages()).items():
        pages[f"docs/reference/{name}"] = text.encode()
    for name, contents in pages.items():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(contents)
    return run_sphinx(source, builder)


def run_sphinx(source: Path, builder: str) -> int:
    """Build the pages in `source`, with the results beside that directory."""
    return build_main(
        [
            "--quiet",
            "--fail-on-warning",
            f"--builder={builder}",
            f"--conf-dir={Path(__file__).parent}",
            f"--doctree-dir={source.with_name('doctrees')}",
            str(source),
            str(source.with_name("html")),
        ]
    )


def manual_pages(root: Path) -> dict[str, bytes]:
    """Return the pages with their navigation, and the files that they link to, by path."""
    parts = navigation(root)
    next(iter(parts.values())).append(Entry(INDEX))
    entries = all_entries(parts)
    listed = ["README.md", *(entry.path for entry in entries)]
    files = linked_files(root, listed)
    for name in files:
        if name.endswith(".md") and name not in listed:
            files[name] = UNLISTED.encode() + files[name]
    for caption, part in parts.items():
        files["README.md"] += toctree(part, ":hidden:", f":caption: {caption}")
    generated = [Entry("docs/reference/python/index"), Entry("docs/reference/commands/index")]
    files["docs/reference/README.md"] += toctree(generated, ":titlesonly:")
    for entry in entries:
        if entry.children:
            files[entry.path] += toctree(entry.children, ":hidden:")
    return files


def linked_files(root: Path, names: Iterable[str]) -> dict[str, bytes]:
    """Return the named files, and all files that their links lead to."""
    files: dict[str, bytes] = {}
    waiting = list(names)
    while waiting:
        name = waiting.pop()
        path = root / name
        # Sphinx reports a link to a file that is missing, or outside the repository.
        if name in files or name.startswith("..") or not path.is_file():
            continue
        files[name] = path.read_bytes()
        if path.suffix == ".md":
            targets = LINK.findall(files[name].decode())
            waiting.extend(os.path.relpath(path.parent / each, root) for each in targets)
    return files


def toctree(entries: Iterable[Entry], *options: str) -> bytes:
    pages = [f"{each.label} </{each.path}>" if each.label else f"/{each.path}" for each in entries]
    return "\n".join(["", "```{toctree}", *options, "", *pages, "```", ""]).encode()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check the pages and links")
    if parser.parse_args().check:
        with tempfile.TemporaryDirectory() as scratch:
            return build(Path(scratch), "dummy")
    directory = ROOT / "build" / "docs"
    shutil.rmtree(directory, ignore_errors=True)
    code = build(directory, "html")
    if code == 0:
        index = directory / "html" / "index.html"
        shutil.copy(index.with_name("README.html"), index)
        print(index.as_uri())
    return code


if __name__ == "__main__":
    sys.exit(main())
