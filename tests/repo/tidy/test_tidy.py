"""The checks of checks.py, on every text file of the repository."""

from collections.abc import Iterator
from pathlib import Path

from tests.repo.tidy.checks import Source, problems_of
from tests.support.paths import ROOT

# Generated, or somebody else's words.
EXEMPT = ("distlog/api/log/", "distlog/server/kafka/messages/", "LICENSE")
TEXT = (
    ".py",
    ".pyi",
    ".md",
    ".toml",
    ".txt",
    ".sh",
    ".proto",
    ".js",
    ".html",
    ".yml",
    ".yaml",
    "Makefile",
    "Procfile",
    ".ci/install",
    ".ci/run",
    ".ci/weekly",
    ".gitignore",
)


# Tools generate these.
CACHES = {".pytest_cache", ".mypy_cache", ".ruff_cache", ".hypothesis", "distlog.egg-info"}
MADE = {".git", ".venv", "build", "dist", "data", "__pycache__", *CACHES}


def texts_below(directory: Path) -> Iterator[tuple[str, str]]:
    """Yield the path (relative to the repository, with slashes) and text of each file to check."""
    for path in directory.iterdir():
        name = path.relative_to(ROOT).as_posix()
        if path.is_symlink() or path.name in MADE or name.startswith(EXEMPT):
            continue
        if path.is_dir():
            yield from texts_below(path)
        elif name.endswith(TEXT):
            yield name, path.read_text("utf-8")


def test_repository_is_tidy() -> None:
    assert [
        problem
        for name, text in sorted(texts_below(ROOT))
        for problem in problems_of(Source(name, text))
    ] == []


def test_the_files_to_check_were_found() -> None:
    paths = {name for name, _ in texts_below(ROOT)}
    assert {
        "distlog/__init__.py",
        "tests/repo/tidy/checks.py",
        "README.md",
        "Makefile",
        ".ci/run",
    } <= paths
