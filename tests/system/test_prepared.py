"""Forked nodes are what a new interpreter would be."""

from __future__ import annotations

from pathlib import Path

import pytest

from distlog import __version__
from tests.support.prepared import prepared_nodes, start
from tests.support.process_cluster import EXIT_TIMEOUT_S, NODE_IDS, environment


@pytest.mark.parametrize(
    ("arguments", "status", "printed"),
    [(["--version"], 0, f"distlog {__version__}"), (["serv"], 2, "serv: there is no such command")],
)
def test_a_fork_runs_a_command_line_and_tells_how_it_ended(
    tmp_path: Path, arguments: list[str], status: int, printed: str
) -> None:
    with (tmp_path / "output").open("wb") as output:
        node = start("n1", arguments, output.fileno(), environment())
    assert node.wait(EXIT_TIMEOUT_S) == status
    assert printed in (tmp_path / "output").read_text()


def test_nodes_of_a_cluster_are_forked_from_processes_with_different_hash_seeds() -> None:
    assert len({prepared_nodes(node_id) for node_id in NODE_IDS}) == len(NODE_IDS)
