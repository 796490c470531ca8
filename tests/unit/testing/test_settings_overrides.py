"""Each test gets nodes with the `distlog_settings` that it sees, whichever tests ran before it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

# Real nodes have their own tests.  These stand-ins only record how they were started.
CONFTEST = """
import contextlib, pytest, distlog.testing

class Recorded:
    def __init__(self, settings):
        self.settings = settings
    renew_topic = repair = lambda *_: None

@contextlib.contextmanager
def cluster(count, **settings):
    print(f"<start {count} {settings}>")
    yield Recorded(settings)
    print("<end>")

distlog.testing.cluster = cluster

@pytest.fixture(scope="session")
def service(distlog_node):
    return distlog_node
"""
PLAIN = """
def test_first(distlog, service):
    assert distlog is service and distlog.settings == {}

def test_without_nodes():
    pass

def test_second(distlog):
    assert distlog.settings == {}
"""
OVERRIDE = """
import pytest

@pytest.fixture(scope="session")
def distlog_settings():
    return {"a": 1}
"""
OVERRIDING = """
def test_module(distlog, service, distlog_cluster):
    assert distlog is service and distlog.settings == distlog_cluster.settings == {"a": 1}

class TestExtended:
    @pytest.fixture(scope="session")
    @classmethod
    def distlog_settings(cls, distlog_settings):
        return distlog_settings | {"b": 2}

    @pytest.mark.parametrize("turn", range(2))
    def test_class(self, distlog_node, turn):
        assert distlog_node.settings == {"a": 1, "b": 2}
"""


def run_suite(directory: Path, **modules: str) -> str:
    for name, text in {"conftest": CONFTEST, **modules}.items():
        (directory / f"{name}.py").write_text(text)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-qs", "-p", "distlog.testing_plugin"],
        cwd=directory,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=100,
    ).stdout


@pytest.mark.slow
def test_nodes_restart_only_when_the_override_changes(tmp_path: Path) -> None:
    output = run_suite(tmp_path, test_a=PLAIN, test_b=OVERRIDE + OVERRIDING, test_c=PLAIN)
    assert "9 passed" in output, output
    assert (output.count("<start 1"), output.count("<start 3"), output.count("<end>")) == (4, 1, 5)


@pytest.mark.slow
def test_override_that_cannot_be_applied_is_named(tmp_path: Path) -> None:
    hidden = "def test_hidden(request):\n    request.getfixturevalue('distlog')\n"
    output = run_suite(tmp_path, test_a=PLAIN, test_b=OVERRIDE + hidden)
    assert "1 failed, 3 passed" in output, output
    assert "not with the distlog_settings of this test" in output
