"""Everything that the docs refer to exists."""

import re
import runpy
import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest

from distlog import testing_plugin as fixtures
from tests.repo.pages import BLOCK, PAGES, commands_of_code
from tests.support.dashboard import is_known
from tests.support.paths import ROOT

INDEX = ROOT / "docs" / "decisions" / "README.md"
DECISIONS = sorted(set(INDEX.parent.glob("*.md")) - {INDEX})
# A link to a page of ours, to a heading of one, or both.
LINK = re.compile(r"\[[^\]]+\]\((?!https?:)([^)#]*)#?([^)]*)\)")
# A page, and perhaps a heading, in a comment, a message or an alert.
REFERENCE = re.compile(r"(docs/[\w/-]+\.md)#?([\w-]*)")
FILE = re.compile(r"`((?:benchmarks|deploy|distlog|docs|examples|proto|tests)/[\w./@*-]+)`")
TARGET = re.compile(r"^([a-z0-9 -]+):(?!=)", re.M)
UNBROKEN = re.compile(r"`[^`]*`|\[[^\]]*\]")
MAKE = re.compile(r"\bmake ([a-z][\w-]*)")


def make_targets() -> set[str]:
    """Return the Makefile's user-facing targets."""
    text = (ROOT / "Makefile").read_text("utf-8")
    # Each node of the Procfile is a target, too.
    nodes = re.findall(r"^(\S+): .*node\.sh", (ROOT / "Procfile").read_text("utf-8"), re.M)
    return {name for names in TARGET.findall(text) for name in names.split()}.union(nodes)


def headings_of(page: Path) -> set[str]:
    """Return the link anchors of a page's headings."""
    headings = re.findall(r"^#+ (.*)$", BLOCK.sub("", page.read_text("utf-8")), re.M)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_pages_have_no_markers_of_a_merge_conflict() -> None:
    marker = re.compile(r"^(<{7}|>{7}) ", re.M)
    assert [page for page in (*PAGES, *DECISIONS) if marker.search(page.read_text("utf-8"))] == []


def test_the_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text("utf-8").splitlines()) <= 100


@pytest.mark.parametrize("page", [*PAGES, INDEX, *DECISIONS], ids=lambda page: page.name)
def test_links_resolve(page: Path) -> None:
    broken = []
    for path, heading in LINK.findall(BLOCK.sub("", page.read_text("utf-8"))):
        target = page.parent / path if path else page
        if not target.exists() or (heading and heading not in headings_of(target)):
            broken.append(f"{path}#{heading}")
    assert broken == []


@pytest.mark.parametrize("page", [*PAGES, INDEX, *DECISIONS], ids=lambda page: page.name)
def test_mentioned_files_exist(page: Path) -> None:
    named = FILE.findall(page.read_text("utf-8"))
    assert [name for name in named if not any(ROOT.glob(name))] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_mentioned_metrics_exist(page: Path) -> None:
    # A name with an asterisk is a pattern, and some names are pytest fixtures.
    named = re.findall(r"`(distlog_[a-z0-9_]+)(?![a-z0-9_*])", page.read_text("utf-8"))
    assert [name for name in named if not is_known(name) and not hasattr(fixtures, name)] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_mentioned_make_targets_exist(page: Path) -> None:
    text = page.read_text("utf-8")
    quoted = " ".join([*commands_of_code(text), *re.findall(r"`([^`\n]*)`", text)])
    assert set(MAKE.findall(quoted)) - make_targets() == set()
    programs = re.findall(r"test-with PROGRAM=(?!python3)(\w+)", quoted)
    assert {f"with-{each}" for each in programs} - make_targets() == set()


@pytest.mark.parametrize(
    ("page", "terms"),
    [
        ("concepts/replication.md", "deduplication network-partition quorum split-brain"),
        ("concepts/storage.md", "write-ahead-log"),
        ("guarantees.md", "data-loss redelivered"),
        ("operate/backup.md", "rpo"),
        ("operate/certificates.md", "mtls"),
        ("operate/clusters.md", "decommission failover high-availability quorum"),
        ("operate/deploy.md", "docker kubernetes"),
        ("operate/object-store.md", "s3 tiered-storage"),
        ("operate/performance.md", "latency throughput"),
        ("operate/permissions.md", "acl"),
        ("operate/runbooks.md", "troubleshooting"),
        ("operate/tokens.md", "authentication jwt sasl"),
        ("use/client.md", "backpressure graceful-shutdown jupyter throughput"),
        ("use/django.md", "django fastapi outbox"),
        ("use/from-kafka.md", "disaster-recovery"),
        ("use/groups.md", "at-least-once rebalancing"),
        ("use/grpc.md", "grpcurl"),
        ("use/queues.md", "at-least-once dead-letter-queue redelivery"),
        ("use/transactions.md", "exactly-once"),
    ],
)
def test_search_term_is_in_a_heading(page: str, terms: str) -> None:
    headings = " ".join(headings_of(ROOT / "docs" / page))
    assert [term for term in terms.split() if term not in headings] == []


def test_ci_runs_the_commands_of_the_readme() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    script = (ROOT / ".ci" / "run").read_text("utf-8")
    contributing = (ROOT / "docs" / "change" / "contributing.md").read_text("utf-8")
    targets = re.findall(r"^step make ([a-z-]+)", script, re.MULTILINE)
    assert targets == ["check", "check-page", "test", "test-ci", "test-with", "test-with"]
    assert "\nmake test " in readme
    assert all(re.search(rf"^make {each} .* CI", contributing, re.MULTILINE) for each in targets)


def test_release_finds_the_first_steps_of_the_readme() -> None:
    first_steps = runpy.run_path(str(ROOT / "deploy" / "release.py"))["first_steps"]
    commands, program = first_steps((ROOT / "README.md").read_text("utf-8"))
    assert re.findall(r"distlog (\w+)", "\n".join(commands)) == ["topic", "produce", "consume"]
    assert program.startswith("from distlog import SyncClient")


def test_code_map_covers_whole_package() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text("utf-8")
    packages = {f"{path.parent.name}/" for path in ROOT.glob("distlog/*/__init__.py")}
    code_map = text[text.index("## Code map") : text.index("Outside the package")]
    assert set(re.findall(r"^\| `(\w+/)`", code_map, re.MULTILINE)) == packages


@pytest.mark.parametrize("page", DECISIONS, ids=lambda page: page.name)
def test_choices_have_price_and_alternatives(page: Path) -> None:
    choices = page.read_text("utf-8").partition("\n## Trials")[0].split("\n## ")[1:]
    assert choices
    for choice in choices:
        parts = re.findall(r"^\*\*(Price|Rejected)\.\*\*", choice, re.M)
        assert parts == ["Price", "Rejected"], choice.splitlines()[0]


def test_the_index_of_decisions_lists_each() -> None:
    listed = re.findall(r"^\| \[.+?\]\((\S+)\) \|", INDEX.read_text("utf-8"), re.M)
    assert sorted(listed) == [page.name for page in DECISIONS]


def test_the_changelog_has_the_version() -> None:
    namespace: dict[str, str] = {}
    exec((ROOT / "distlog" / "__init__.py").read_text("utf-8"), namespace)
    assert f"\n## {namespace['__version__']} " in (ROOT / "CHANGELOG.md").read_text("utf-8")


def test_changelog_entries_begin_with_highlights_and_steps() -> None:
    _, *entries, _first, _notes = (ROOT / "CHANGELOG.md").read_text("utf-8").split("\n## ")
    for entry in entries:
        version = tuple(int(number) for number in entry.split()[0].split("."))
        headings = re.findall(r"^### (.*)", entry, re.M)
        if version >= (0, 10, 0):
            assert headings[:2] == ["Highlights", "Steps to upgrade"]
        else:
            assert headings == ["Steps to upgrade"]


def test_references_from_other_files_resolve() -> None:
    files = [
        *ROOT.glob("distlog/**/*.py"),
        *ROOT.glob("proto/**/*.proto"),
        *(path for path in ROOT.glob("deploy/**/*") if path.is_file() and path.suffix != ".pyc"),
    ]
    found = {each for path in files for each in REFERENCE.findall(path.read_text("utf-8"))}
    assert ("docs/operate/security.md", "if-you-have-locked-yourself-out") in found
    assert broken_references(found) == []


def test_links_of_released_versions_resolve() -> None:
    released = REFERENCE.findall(Path(__file__).with_name("released_links.txt").read_text("utf-8"))
    assert ("docs/operate/alerts.md", "distlognodedown") in released
    assert broken_references(released) == []


def broken_references(references: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    return [
        (page, heading)
        for page, heading in references
        if not (ROOT / page).exists() or (heading and heading not in headings_of(ROOT / page))
    ]


def test_the_raft_library_is_pinned_to_one_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert [each for each in project["dependencies"] if "pysyncobj" in each] == [
        "pysyncobj==0.3.17"
    ]


@pytest.mark.parametrize("page", [*PAGES, INDEX, *DECISIONS], ids=lambda page: page.name)
def test_prose_has_100_columns(page: Path) -> None:
    lines = BLOCK.sub("", page.read_text("utf-8")).splitlines()
    prose = [line for line in lines if not line.lstrip().startswith(("|", "#", "!["))]
    # A link or a piece of code may be too long for any line.
    wide = [line for line in prose if len(line) > 100 and " " in UNBROKEN.sub("", line).strip()]
    assert wide == []
