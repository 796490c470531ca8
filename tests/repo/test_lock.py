"""The lock file pins every dependency of pyproject.toml, and installs from any package index."""

import re
import tomllib
from collections import defaultdict

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT

# One package: its requirement, and its hashes in the lines below.
ENTRY = re.compile(r"^(\S.*?==.*?) \\\n((?: +--hash=sha256:[0-9a-f]{64}(?: \\)?\n)+)", re.M)


def locked() -> dict[str, list[str]]:
    """Return the versions of each package.  Different Pythons may need different versions."""
    versions = defaultdict(list)
    for requirement, _hashes in ENTRY.findall((ROOT / "requirements.lock").read_text("utf-8")):
        parsed = Requirement(requirement)
        (pin,) = parsed.specifier
        versions[canonicalize_name(parsed.name)].append(pin.version)
    return versions


def test_dependencies_are_locked_within_range() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    versions = locked()
    wrong = []
    for text in (text for group in groups for text in group):
        requirement = Requirement(text)
        found = versions[canonicalize_name(requirement.name)]
        is_right = found and all(requirement.specifier.contains(each) for each in found)
        if requirement.name != project["name"] and not is_right:
            wrong.append(f"{text}: locked are {found}")
    assert wrong == [], "run `make lock`, and commit requirements.lock"


def test_the_lock_file_has_only_versions_and_hashes() -> None:
    """An index URL or a pip option would be specific to one machine."""
    text = (ROOT / "requirements.lock").read_text("utf-8")
    rest = ENTRY.sub("", text).splitlines()
    assert [line for line in rest if not line.lstrip().startswith("#")] == []
    assert "://" not in text
