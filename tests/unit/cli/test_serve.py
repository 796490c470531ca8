"""`distlog serve` takes its flags from the settings table, and reports errors before any change."""

from pathlib import Path

import pytest

from distlog.cli import serve
from distlog.cli.main import main
from distlog.node.config import SETTINGS, Setting
from tests.support.commands import parsed


@pytest.mark.parametrize("row", SETTINGS, ids=lambda row: row.name)
def test_every_setting_is_a_flag(row: Setting) -> None:
    assert getattr(parsed(serve, None, row.flag, "value"), row.name) == "value"
    assert getattr(parsed(serve, None), row.name) is None


def test_a_switch_needs_no_value() -> None:
    assert parsed(serve, None, "--insecure").insecure == "true"
    assert parsed(serve, None, "--insecure=false").insecure == "false"


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["--listen", "0.0.0.0:8400"], "--listen: other machines can reach 0.0.0.0:8400"),
        (["--peers", "n1=127.0.0.1:1"], "--node-id: is required with --peers"),
        (["--config", "absent.toml"], "absent.toml: cannot be read as a TOML file"),
        (
            ["--log-level", "info,distlog.pear=debug"],
            "--log-level: distlog.pear is not a package of distlog: use one of distlog.catch_up, ",
        ),
    ],
    ids=["listen", "peers", "file", "level"],
)
def test_bad_flags_create_no_data_directory(
    arguments: list[str],
    problem: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["serve", *arguments]) == 2
    assert f"distlog: error: {problem}" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_next_steps_are_printed_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    serve.announce("n1 is ready")
    assert capsys.readouterr().out == "n1 is ready\n"
