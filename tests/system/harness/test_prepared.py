"""Forked nodes behave like new interpreters."""

from pathlib import Path

import pytest

from distlog import __version__
from tests.support.prepared import prepared_nodes, start
from tests.support.process_cluster import EXIT_TIMEOUT_S, NODE_IDS, environment


@pytest.mark.parametrize(
    ("arguments", "status", "printed"),
    [(["--version"], 0, f"distlog {__version__}"), (["serv"], 2, "serv: there is no such command")],
)
def test_fork_runs_command_and_reports_exit_status(
    tmp_path: Path, arguments: list[str], status: int, printed: str
) -> None:
    with (tmp_path / "output").open("wb") as output:
        node = start("n1", arguments, output.fileno(), environment())
    assert node.wait(EXIT_TIMEOUT_S) == status
    assert printed in (tmp_path / "output").read_text()


def test_cluster_nodes_have_different_hash_seeds() -> None:
    assert len({prepared_nodes(node_id) for node_id in NODE_IDS}) == len(NODE_IDS)
