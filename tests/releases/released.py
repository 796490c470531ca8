"""A released version, to run beside this one: as processes of its own, or in a simulation together with this version's nodes.

    unpack(directory)       its source; processes started with `variables(directory)` run it
    module("node").Node     its class `distlog.node.Node`, in this process

Its source is kept in tests/data/releases, so no test needs the history of the repository.  Errors and the messages of the API are shared
with this version: those are what nodes and clients of different versions have in common in one process.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib
import importlib.abc
import importlib.machinery
import re
import sys
import tarfile
from collections.abc import Sequence
from enum import Enum
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

VERSION = "0.1.0"
ARCHIVE = Path(__file__).parents[1] / "data" / "releases" / f"{VERSION}-source.tar.xz"
PACKAGE = "distlog"
# The release's package in this process.  Its test support is below it, as `tests`.
RELEASED = "released_distlog"
# Classes that have another name now.
FORMER_NAMES = {"RaftGroupSettings": "GroupSettings"}
SHARED = ("distlog.error_class", "distlog.errors", "distlog.api")


# --- As a process ---------------------------------------------------------------------------------


def unpack(directory: Path) -> Path:
    """Write the release's source below a directory, which is returned."""
    with tarfile.open(ARCHIVE) as archive:
        # Python has extraction filters since 3.11.4.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)
    return directory


def variables(source: Path) -> dict[str, str]:
    """Return what `python -m distlog` must be started with to run that source, wherever it is started."""
    return {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"}


# --- In this process ------------------------------------------------------------------------------


def module(name: str) -> ModuleType:
    """Return a module of the release, named as below `distlog`."""
    _install()
    return importlib.import_module(f"{RELEASED}.{name}")


def translated(value: Any) -> Any:
    """Return a value of this version as the release has it: its dataclasses and enumerations.  What it does not know is left out."""
    home = type(value).__module__
    if isinstance(value, tuple) and type(value) is tuple:
        return tuple(translated(each) for each in value)
    if home.partition(".")[0] != PACKAGE or home.startswith(SHARED):
        return value
    name = FORMER_NAMES.get(type(value).__name__, type(value).__name__)
    known = getattr(module(_home_of(name)), name)
    if isinstance(value, Enum):
        return known[value.name]
    if dataclasses.is_dataclass(value):
        fields = {field.name for field in dataclasses.fields(known)}
        return known(
            **{
                field.name: translated(getattr(value, field.name))
                for field in dataclasses.fields(value)
                if field.name in fields and field.init
            }
        )
    return value


@cache
def _install() -> _Finder:
    finder = _Finder()
    sys.meta_path.append(finder)
    return finder


@cache
def _home_of(name: str) -> str:
    """Return the module, named as below `distlog`, in which the release has a class: it may have moved since."""
    definition = re.compile(rf"^class {name}\b", re.MULTILINE)
    sources = _install().sources.items()
    (path,) = [
        path
        for path, source in sources
        if path.startswith(f"{PACKAGE}/") and definition.search(source)
    ]
    return path.removeprefix(f"{PACKAGE}/").removesuffix(".py").replace("/", ".")


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.InspectLoader):
    """Imports the release's modules out of its archive."""

    def __init__(self) -> None:
        with tarfile.open(ARCHIVE) as archive:
            files = {
                member.name: archive.extractfile(member)
                for member in archive
                if member.name.endswith(".py")
            }
            self.sources = {name: file.read().decode() for name, file in files.items() if file}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname.partition(".")[0] != RELEASED:
            return None
        is_package = self.is_package(fullname)
        if not is_package and self._path(fullname) not in self.sources:
            return None
        spec = importlib.machinery.ModuleSpec(fullname, self, is_package=is_package)
        spec.origin = f"{ARCHIVE}/{self._path(fullname)}"
        return spec

    def _path(self, fullname: str) -> str:
        path = fullname.replace(".", "/") + ("/__init__.py" if self.is_package(fullname) else ".py")
        if path.startswith(f"{RELEASED}/tests/"):
            return path.removeprefix(f"{RELEASED}/")
        return PACKAGE + path.removeprefix(RELEASED)

    def is_package(self, fullname: str) -> bool:
        folder = fullname.replace(".", "/").replace(RELEASED, PACKAGE, 1)
        tests = folder.removeprefix(f"{PACKAGE}/")
        return any(name.startswith((f"{folder}/", f"{tests}/")) for name in self.sources)

    def get_source(self, fullname: str) -> str:
        return self.sources.get(self._path(fullname), "")

    def get_code(self, fullname: str) -> Any:
        path = self._path(fullname)
        tree = _Renamed().visit(ast.parse(self.get_source(fullname), path))
        return compile(ast.fix_missing_locations(tree), path, "exec", dont_inherit=True)


class _Renamed(ast.NodeTransformer):
    """Imports of the release's own modules, under the name that they have here."""

    def visit_Import(self, node: ast.Import) -> ast.Import:
        assert not any(each.name.startswith(PACKAGE) for each in node.names), ast.unparse(node)
        return node

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.ImportFrom:
        home = node.module or ""
        if home == PACKAGE:
            shared = {f"{PACKAGE}.{each.name}" in SHARED for each in node.names}
            assert len(shared) == 1, ast.unparse(node)
            node.module = PACKAGE if shared.pop() else RELEASED
        elif home.startswith(f"{PACKAGE}.") and not home.startswith(SHARED):
            node.module = RELEASED + home.removeprefix(PACKAGE)
        return node
