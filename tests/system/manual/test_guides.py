"""The commands and programs of each guide print what the guide shows, at a new node."""

import shutil
from pathlib import Path

import pytest

from distlog.testing import Cluster, cluster, node
from tests.support.sessions import GUIDES, check_session, is_shown, steps_of

# tests/system/http runs the guide of the HTTP API.
NAMES = [
    guide.stem
    for guide in sorted(GUIDES.glob("*.md"))
    if steps_of(guide.read_text("utf-8")) and guide.stem not in ("http", "testing")
]
# Each command of this guide runs a test suite, which starts its own nodes.
TESTING = GUIDES / "testing.md"
PYTEST_COMMANDS = [step["command"] for step in steps_of(TESTING.read_text("utf-8"))]
# Programs that pip does not install.  `.ci/install` installs them, and fails if it cannot.
TOOLS = {"grpc": ("grpcurl", "jq")}


def check(name: str, log: Cluster, directory: Path, rewrite: bool = False) -> None:
    places = {"127.0.0.1:8400": log.address, "127.0.0.1:9092": log.kafka_address}
    check_session(GUIDES / f"{name}.md", directory, log.address, places, rewrite)


@pytest.mark.parametrize("name", NAMES)
def test_guide_shows_real_output(name: str, tmp_path: Path, pytestconfig: pytest.Config) -> None:
    if missing := [tool for tool in TOOLS.get(name, ()) if shutil.which(tool) is None]:
        pytest.skip(f"there is no {missing[0]} on the PATH")
    with node() as log:
        check(name, log, tmp_path, pytestconfig.getoption("rewrite"))
    if name == "frames":
        assert (tmp_path / "sales.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize("command", PYTEST_COMMANDS, ids=lambda command: Path(command).stem)
def test_example_suite_shows_real_output(command, tmp_path, pytestconfig):
    rewrite = pytestconfig.getoption("rewrite")
    check_session(TESTING, tmp_path, "127.0.0.1:1", {}, rewrite, only=command)


def test_queue_commands_show_real_output(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    with node() as log:
        check("../operate/queues", log, tmp_path, pytestconfig.getoption("rewrite"))


def test_transaction_works_when_new_topics_go_to_all_shards(tmp_path: Path) -> None:
    with cluster(1, shards=2, default_shards="all") as log:
        check("transactions", log, tmp_path)


def test_page_on_files_shows_real_output(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    with node() as log:
        check("../reference/files", log, tmp_path, pytestconfig.getoption("rewrite"))


def test_other_output_is_noticed() -> None:
    assert is_shown("...\nat 1760000000000\n", "one\ntwo\nat 1790000000123\n")
    assert not is_shown("offset 0\n", "offset 1\n")
    assert not is_shown("", "a warning\n")


def test_pytest_may_take_over_a_minute() -> None:
    shown = "8 passed in 14.12s\n"
    assert is_shown(shown, "8 passed in 61.50s (0:01:01)\n")
    assert not is_shown(shown, "7 passed in 61.50s (0:01:01)\n")
    assert not is_shown(shown, "8 passed, 1 warning in 61.50s (0:01:01)\n")
