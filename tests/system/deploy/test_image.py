"""The image is small, runs without root, is built from wheels, and starts a valid command."""

import fnmatch
import re
import shlex

import pytest

from tests.support.command_lines import check_command, read_settings
from tests.system.deploy.containers import DEPLOY, DOCKERFILE, instructions_of, read_image

ROOT = DEPLOY.parent
IMAGE = read_image()
STAGES = [rest for name, rest in IMAGE.instructions if name == "FROM"]
IGNORED = DOCKERFILE.with_name(DOCKERFILE.name + ".dockerignore")


def runs() -> list[str]:
    return [rest for name, rest in IMAGE.instructions if name == "RUN"]


def test_image_has_no_build_tools() -> None:
    # Both stages need the same base: the copied environment links to the interpreter that created
    # it.
    assert STAGES == ["${BASE} AS build", "${BASE}"]
    last = IMAGE.instructions[IMAGE.instructions.index(("FROM", "${BASE}")) :]
    assert [rest for name, rest in last if name == "COPY"] == [
        "--from=build /opt/distlog /opt/distlog",
        "deploy/docker/health.py /opt/distlog/",
    ]
    assert not any("pip" in rest or "apt-get" in rest for name, rest in last if name == "RUN")


def test_base_is_supported_python_release() -> None:
    ((_, base),) = [each for each in IMAGE.instructions if each[0] == "ARG"]
    (version,) = re.findall(r"^BASE=docker\.io/library/python:(3\.\d+)-slim-bookworm$", base)
    assert f'requires-python = ">={version}"' in (ROOT / "pyproject.toml").read_text("utf-8")


def test_only_wheels_are_installed() -> None:
    (install,) = [each for each in runs() if "pip" in each and "install" in each]
    wheels_only = "--only-binary :all: --no-binary pysyncobj"
    assert wheels_only in install
    assert wheels_only in (ROOT / "Makefile").read_text("utf-8")


def test_copied_files_exist_in_build_context() -> None:
    patterns = [line for line in IGNORED.read_text("utf-8").splitlines() if line and line[0] != "#"]
    assert patterns[0] == "*"
    copied = [
        source
        for name, rest in IMAGE.instructions
        if name == "COPY" and not rest.startswith("--from")
        for source in shlex.split(rest)[:-1]
    ]
    assert "pyproject.toml" in copied
    for source in copied:
        assert (ROOT / source).exists()
        assert any(fnmatch.fnmatch(source.removeprefix("./"), each[1:]) for each in patterns[1:])


def test_numeric_user_owns_only_data_directory() -> None:
    user, _, group = IMAGE.user.partition(":")
    assert user.isdecimal()
    assert int(user) > 0
    (made,) = [each for each in runs() if "useradd" in each]
    data = IMAGE.variables["DISTLOG_DATA_DIR"]
    assert f"install --directory --owner {user} --group {group} --mode 0750 {data}" in made
    assert IMAGE.volumes == [data]
    assert not any("--chown" in rest for name, rest in IMAGE.instructions if name == "COPY")


def test_variables_and_ports_match_settings() -> None:
    config = read_settings(
        IMAGE.run("n1", ["serve", "--advertise", "n1:8400", "--insecure"], IMAGE.variables)
    )
    assert config.data_dir == "/var/lib/distlog"
    addresses = (config.listen, config.peer_listen, config.http_listen, *config.kafka_listen)
    assert IMAGE.ports == [str(each.port) for each in addresses if each is not None]
    assert all(each is not None and each.is_wildcard for each in addresses)


def test_default_command_prints_usage() -> None:
    ((_, command),) = [each for each in IMAGE.instructions if each[0] == "CMD"]
    assert command == '["--help"]'
    check_command(["--help"], IMAGE.variables)


def test_parser_handles_continuations_and_comments() -> None:
    text = '# one\nFROM a AS b\nRUN x \\\n    # two\n    && y\n\nCMD ["z"]\n'
    assert instructions_of(text) == [("FROM", "a AS b"), ("RUN", "x && y"), ("CMD", '["z"]')]


@pytest.mark.parametrize("wrong", ["--listn=0.0.0.0:1", "--expect=1", "--join=nowhere"])
def test_invalid_flag_is_detected(wrong: str) -> None:
    given = ["serve", "--node-id=n1", "--insecure", "--advertise=n1:8400", wrong]
    with pytest.raises(Exception, match=wrong.partition("=")[0]):
        read_settings(IMAGE.run("n1", given, {}))
