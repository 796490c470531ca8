"""Only the published sources of the pinned library are run."""

import importlib
import sys
from time import perf_counter

import pytest

import distlog.cluster.raft.pysyncobj_adapter as adapter
from distlog.cluster.raft.pysyncobj_adapter import SHA256, VERSION, check_library
from distlog.errors import LibraryUnsuitable


def installed(name: str) -> bytes:
    """Return the installed source of one of the library's modules."""
    module = importlib.import_module(f"pysyncobj.{name}")
    assert module.__file__ is not None
    with open(module.__file__, "rb") as file:
        return file.read()


def test_the_installed_library_is_the_pinned_one() -> None:
    check_library(VERSION, installed)


def test_all_runtime_modules_are_pinned() -> None:
    """The only other loaded modules deal with sockets and files."""
    loaded = {name.removeprefix("pysyncobj.") for name in sys.modules if "pysyncobj." in name}
    not_run = {
        "atomic_replace", "encryptor", "pipe_notifier", "tcp_connection", "tcp_server", "utility",
        "win_inet_pton",
    }  # fmt: skip
    assert loaded - not_run == SHA256.keys()


@pytest.mark.parametrize("changed", SHA256)
def test_changed_file_is_refused_with_install_hint(changed: str) -> None:
    def read(name: str) -> bytes:
        return installed(name) + (b"\n" if name == changed else b"")

    with pytest.raises(LibraryUnsuitable) as refused:
        check_library(VERSION, read)
    assert f"its {changed}.py is not the published one" in str(refused.value)
    assert "pysyncobj==0.3.17" in str(refused.value)


def test_other_version_is_refused_without_reading() -> None:
    with pytest.raises(LibraryUnsuitable, match=r"version 0\.3\.18 is installed"):
        check_library("0.3.18", lambda _name: pytest.fail("no file is looked at"))


def test_unreadable_source_is_refused() -> None:
    def read(_name: str) -> bytes:
        raise FileNotFoundError("syncobj.py")

    with pytest.raises(LibraryUnsuitable, match=r"syncobj\.py cannot be read"):
        check_library(VERSION, read)


def test_library_is_verified_on_import(monkeypatch: pytest.MonkeyPatch) -> None:
    """The importing module runs the check, so nothing can use the library earlier."""
    source = importlib.util.find_spec(adapter.__name__)
    assert source is not None
    assert source.loader is not None
    source.loader.exec_module(importlib.util.module_from_spec(source))
    monkeypatch.setattr("pysyncobj.syncobj.VERSION", "0.3.18")
    with pytest.raises(LibraryUnsuitable, match=r"0\.3\.18"):
        source.loader.exec_module(importlib.util.module_from_spec(source))


def test_verification_is_fast() -> None:
    """The files are cached, as they are after an import."""
    spent = []
    for _ in range(5):
        began_at = perf_counter()
        check_library(VERSION, installed)
        spent.append(perf_counter() - began_at)
    assert min(spent) < 0.002
