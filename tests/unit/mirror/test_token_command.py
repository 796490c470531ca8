"""The command of --source-token-command: when it runs, and how it fails."""

from pathlib import Path

import pytest

from distlog.errors import ConfigurationInvalid
from distlog.mirror.token_command import REFRESH_PART, RETRY_PAUSE_S, TokenCommand
from tests.support.tokens import NOW_S, signed


def test_token_is_renewed_each_minute_and_outlasts_a_failure(tmp_path: Path) -> None:
    file = tmp_path / "a token"
    now_s = 0.0
    command = TokenCommand(f"cat '{file}'", now=lambda: now_s)
    file.write_text("first\r\n")
    assert command.current() == ("first", 60 / REFRESH_PART)
    file.unlink()
    now_s = 59
    assert command.current()[0] == "first"
    assert not command.problem
    now_s = 60
    assert command.current()[0] == "first"
    assert "status 1" in command.problem
    file.write_text("Bearer second")
    now_s += RETRY_PAUSE_S
    assert command.current()[0] == "second"
    assert not command.problem


def test_short_token_is_renewed_at_half_its_life() -> None:
    command = TokenCommand(f"echo {signed(exp=NOW_S + 20)}", now=lambda: NOW_S)
    assert command.current()[1] == NOW_S + 10 / REFRESH_PART


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("", "cannot be started"),
        ("./hunter2", "cannot be started .No such file"),
        ("echo 'hunter2", "No closing quotation"),
        ("sh -c 'echo hunter2; echo hunter2 >&2; exit 3'", "status 3"),
        ("true", "printed no token"),
        ("echo hunter2 | cat", "printed no token"),
        ("yes hunter2", "printed more than"),
    ],
)
def test_failure_shows_no_secret(command: str, words: str, capfd) -> None:
    with pytest.raises(ConfigurationInvalid, match=words) as refusal:
        TokenCommand(command).current()
    assert "hunter2" not in str(refusal.value)
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("script", ["sleep 600; true", "exec >&-; sleep 600"])
def test_hanging_command_is_killed(script: str) -> None:
    with pytest.raises(ConfigurationInvalid, match="did not end within"):
        TokenCommand(f"sh -c '{script}'", timeout_s=0.1).current()
