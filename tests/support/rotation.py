"""Older releases take turns in CI: each commit tests the last release, and one other.

The commit's hash chooses that release, so a commit always runs the same tests.
`make test-full` runs all releases.
"""

from __future__ import annotations

import subprocess
from collections.abc import Collection
from functools import cache

import pytest

from tests.support.paths import ROOT


def in_rotation(versions: Collection[str]) -> list[object]:
    """Return a case of `parametrize` for each release.  Those that CI leaves out are `full`.

    `versions` begins with the oldest release.
    """
    *older, last = versions
    chosen = (older[commit_number() % len(older)], last)
    return [
        pytest.param(version, marks=() if version in chosen else pytest.mark.full)
        for version in versions
    ]


@cache
def commit_number() -> int:
    """Return the hash of the current commit as a number, or 0 in a copy without Git's files."""
    if not (ROOT / ".git").exists():
        return 0
    # Without --git-dir, Git refuses a clone that belongs to another user, as in CI's container.
    command = ["git", "--git-dir", ".git", "rev-parse", "HEAD"]
    return int(subprocess.check_output(command, cwd=ROOT), 16)
