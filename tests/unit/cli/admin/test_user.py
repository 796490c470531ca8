"""`distlog user`: password sources, and adding and removing users."""

import io
import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from distlog.cli.admin import user
from distlog.errors import ConfigurationInvalid, UserNotFound
from distlog.security.passwords import is_password_of
from tests.support.commands import parsed
from tests.support.grpc_server import Serving, serve
from tests.support.running import run_by


def test_password_comes_from_private_file(tmp_path: Path) -> None:
    path = tmp_path / "password"
    path.touch(0o640)
    path.write_text("correct hörse\n")
    assert user.new_password(str(path)) == "correct hörse"
    path.chmod(0o644)
    with pytest.raises(ConfigurationInvalid, match="every user may read"):
        user.new_password(str(path))
    path.chmod(0o600)
    for text in ("", "\n", "two\nlines", "x" * 513, "a\tb"):
        path.write_text(text)
        with pytest.raises(ConfigurationInvalid, match="one line") as refused:
            user.new_password(str(path))
        assert text.strip() == "" or text not in str(refused.value)


def test_password_comes_from_stdin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(b"secret\r\n")))
    assert user.new_password("-") == "secret"


def test_file_is_required_without_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    with pytest.raises(ConfigurationInvalid, match="without a terminal"):
        user.new_password(None)


def test_prompt_asks_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    typed = iter(("one", "one", "one", "two"))
    monkeypatch.setattr(user, "is_terminal", lambda _: True)
    monkeypatch.setattr(user.getpass, "getpass", lambda _: next(typed))
    assert user.new_password(None) == "one"
    with pytest.raises(ConfigurationInvalid, match="passwords differ"):
        user.new_password(None)


@run_by(serve)
async def test_users_are_added_listed_and_removed(
    server: Serving, *, capsys: pytest.CaptureFixture[str]
) -> None:
    address = f"127.0.0.1:{server.port}"

    async def said(*arguments: str) -> str:
        namespace = parsed(user, None, *arguments, "--server", address)
        namespace.new_password = "a pässword"
        await user.act(namespace)
        return capsys.readouterr().out

    assert await said("list") == "# there are no users\n"
    assert await said("add", "alice") == "alice can log in with that password\n"
    found = server.node.log.users.find("alice")
    assert found is not None
    assert all(is_password_of("a pässword", each) for each in found.credentials)
    assert await said("list") == "alice\n"
    assert json.loads(await said("list", "--json")) == {
        "users": [{"user": "alice", "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"]}]
    }
    assert await said("remove", "alice") == "alice is removed\n"
    with pytest.raises(UserNotFound, match="see `distlog user list`"):
        await said("remove", "alice")
