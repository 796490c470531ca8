"""Clusters of this tree or of an earlier commit, for comparisons in turns."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.harness.cluster import NAMES, BenchCluster, running_cluster
from benchmarks.harness.pages import ROOT
from tests.support.released import source_of, variables


class Version:
    """The source of distlog that the nodes and the loads of `distlog bench` run."""

    def __init__(self, directory: Path, commit: str | None = None) -> None:
        """Use the source of `commit`, or of this tree if `commit` is None.

        directory: where the source and the nodes' data go.
        """
        self._directory = directory
        self._source = ROOT if commit is None else source_of(commit, directory / "release")
        # Without cached bytecode, each start would compile the source again.
        self.variables = variables(self._source) | {"PYTHONDONTWRITEBYTECODE": ""}

    @contextlib.contextmanager
    def cluster(
        self, settings: Sequence[str] = (), *, with_tls: bool = False
    ) -> Iterator[BenchCluster]:
        """Run three new nodes.  Afterwards their processes and files are gone."""
        with running_cluster(
            self._directory,
            settings=settings,
            variables=self.variables,
            load_variables=self.variables,
            with_tls=with_tls,
        ) as cluster:
            try:
                yield cluster
            finally:
                # An orderly stop would first write a checkpoint.
                for name in NAMES:
                    cluster.kill(name)
