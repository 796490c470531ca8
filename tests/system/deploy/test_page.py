"""The page about deployment has valid commands and values."""

import json
import re
import shlex
from pathlib import Path

import pytest

from distlog import __version__
from tests.support.command_lines import check_command
from tests.system.deploy.charts import CHART
from tests.system.deploy.containers import DEPLOY

PAGE = DEPLOY.parent / "docs" / "operate" / "deploy.md"
ENGINES = Path(__file__).with_name("engines")
TEXT = PAGE.read_text("utf-8")
UNWRAPPED = " ".join(TEXT.split())
BLOCKS = "\n".join(re.findall(r"^```\w*\n(.*?)^```$", TEXT, re.M | re.S))
# Commands in code blocks, and complete commands in the text.
COMMANDS = [
    *re.findall(r"^distlog (.+)$", BLOCKS, re.M),
    *re.findall(r"`distlog (cluster [^`]+)`", UNWRAPPED),
]


def test_page_has_commands() -> None:
    assert len(COMMANDS) >= 3


@pytest.mark.parametrize("command", COMMANDS)
def test_commands_are_valid(command: str) -> None:
    assert not re.search(r"[A-Z_]{3,}", command)
    check_command(shlex.split(command), {})


def test_values_exist_in_chart() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text("utf-8"))
    names = re.findall(r"--set '?([\w.]+)=", UNWRAPPED)
    assert {"image.repository", "tls.certKey", "replicas"} <= set(names)
    for name in names:
        found = schema
        for part in name.split("."):
            found = found["properties"][part]


def test_engines_run_the_manuals_commands() -> None:
    pages = map(PAGE.with_name, ("backup.md", "one-address.md"))
    sources = (*pages, DEPLOY / "docker" / "compose.yaml")
    others = "".join(each.read_text("utf-8") for each in sources)
    manual = " ".join((TEXT + others).split())
    scripts = "".join(each.read_text("utf-8") for each in ENGINES.rglob("*.sh"))
    quoted = re.findall(r"""^[^#\n]*\bmanual ('[^']*'|"(?:\\.|[^"])*")""", scripts, re.M)
    commands = [shlex.split(each)[0].replace("$VERSION", __version__) for each in quoted]
    assert len(commands) > 20
    assert [each for each in commands if each not in manual] == []


def test_page_mentions_every_deploy_file() -> None:
    for name in ("docker", "helm", "systemd"):
        assert f"deploy/{name}/" in TEXT
