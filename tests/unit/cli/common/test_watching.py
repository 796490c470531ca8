"""A refreshing view fits its terminal."""

import argparse
import asyncio

import pytest

from distlog.cli.common import watching
from distlog.cli.common.watching import fitting
from tests.support.running import run

TEXT = "one\ntwo two two\nthree\nfour"


def test_small_view_is_unchanged() -> None:
    assert fitting(TEXT, 80, 4) == TEXT.splitlines()


def test_large_view_is_cut_and_rest_counted() -> None:
    assert fitting(TEXT, 5, 3) == ["one", "two t", "... 2 more lines, without --watch"]
    assert fitting(TEXT, 5, 1) == ["... 4 more lines, without --watch"]


def test_ctrl_c_ends_view_normally(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(watching, "is_terminal", lambda _stream: True)
    views = ["one", "two"]

    async def view() -> str:
        if not views:
            raise KeyboardInterrupt
        return views.pop(0)

    namespace = argparse.Namespace(watch=0.01, json=False)
    assert watching.run(namespace, view) == 0
    assert [each.partition("\x1b[K")[0] for each in capsys.readouterr().out.split("\x1b[H")] == [
        "",
        "one",
        "two",
    ]


def test_views_and_errors_overwrite_last_view(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setenv("LINES", "6")
    views = ["\n".join("abcdefgh"), "short"]

    async def look() -> str:
        if not views:
            raise asyncio.CancelledError
        return views.pop(0)

    async def scenario() -> None:
        with pytest.raises(asyncio.CancelledError):
            await watching._watch(0.01, look)

    run(scenario())
    first, second = capsys.readouterr().out.split("\x1b[H")[1:]
    end = "\x1b[K\n\x1b[K\nevery 0.01 s; Ctrl-C ends it\x1b[J"
    assert first == "a\x1b[K\nb\x1b[K\n... 6 more lines, without --watch" + end
    assert second == "short" + end
