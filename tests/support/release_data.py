"""The data that releases have written: tests/compat/data/releases/VERSION-NAME.tar.xz.

The README in that directory describes each archive.
"""

import tarfile
from pathlib import Path

from tests.support.paths import DATA

# The highest cluster level of each release.
RELEASE_LEVELS = {
    "0.1.0": 1,
    "0.2.0": 3,
    "0.3.0": 4,
    "0.4.0": 5,
    "0.5.0": 6,
    "0.6.0": 7,
    "0.7.0": 8,
    "0.8.0": 9,
    "0.9.0": 10,
    "0.10.0": 10,
    "0.11.0": 11,
}


def releases_since(first: str) -> list[str]:
    versions = list(RELEASE_LEVELS)
    return versions[versions.index(first) :]


def archive_of(version: str, name: str) -> Path:
    return DATA / "releases" / f"{version}-{name}.tar.xz"


def pack(version: str, name: str, directory: Path) -> None:
    """Store the contents of a directory.  Fails if the archive exists, because it never changes."""
    with tarfile.open(archive_of(version, name), "x:xz") as archive:
        for path in sorted(directory.iterdir()):
            archive.add(path, path.name)


def unpack(version: str, name: str, directory: Path, part: str = "") -> Path:
    """Write an archive's files into a directory, or only its folder `part`.  Return their place."""
    with tarfile.open(archive_of(version, name)) as archive:
        members = (each for each in archive if Path(each.name).is_relative_to(part))
        archive.extractall(directory, members)
    return directory / part
