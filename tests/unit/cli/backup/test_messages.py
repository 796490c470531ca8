"""The messages of `distlog backup` and `distlog restore` about the location of the backups."""

from pathlib import Path

import pytest

from distlog.cli.common.stores import create_directory
from distlog.cli.main import main
from tests.support.directories import Capture


def test_created_parents_are_reported(tmp_path: Path, capsys: Capture) -> None:
    create_directory(f"{tmp_path}/prod")
    assert capsys.readouterr().err == ""
    create_directory(f"{tmp_path}/nas/prod")
    assert f"created {tmp_path}/nas, which did not exist" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["backup", "restore"])
def test_errors_repeat_no_credentials(command: str, capsys: Capture) -> None:
    assert main([command, "s3://key:hunter2@127.0.0.1/backups"]) == 1
    error = capsys.readouterr().err
    assert "credentials belong in AWS_ACCESS_KEY_ID" in error
    assert "hunter2" not in error
