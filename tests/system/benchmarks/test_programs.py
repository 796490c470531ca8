"""The benchmarks run at their smallest size.  These tests say nothing about time.

They share one cluster, and run some sections of each program.  `make bench BENCH=--quick` runs all sections.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from benchmarks import (
    clients,
    console,
    many_clients,
    operations,
    overhead,
    rebalance,
    request_growth,
    scrape,
    speed,
    storage,
    tiered,
    transactions,
    where_time_goes,
)
from benchmarks.program import Bench, Section

SECTIONS = {
    **{f"storage-{name}": section for name, section in storage.SECTIONS.items()},
    "scrape": scrape.SECTIONS["pages"],
    "console-records": console.records,
    "clients-compression": clients.compression,
    "rebalance-consumer": rebalance.SECTIONS["consumer"],
    "many_clients-commits": many_clients.commits,
    "operations-failover": operations.failover,
    "tiered-history": tiered.history,
    "where_time_goes-consume": where_time_goes.consume,
}


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    with Bench(tmp_path_factory.mktemp("bench"), "quick", 1) as bench:
        yield bench


@pytest.mark.parametrize("section", SECTIONS.values(), ids=SECTIONS)
def test_section_measures(section: Section, bench: Bench) -> None:
    figures = section(bench)
    assert any(figure.median > 0 for figure in figures)
    assert len({figure.name for figure in figures}) == len(figures)


@pytest.mark.full_only
def test_overhead_runs_every_load(bench: Bench) -> None:
    found = overhead.loads(bench, bench.cluster)
    assert list(found) == list(overhead.UNITS)
    assert min(found.values()) > 0


@pytest.mark.full_only
def test_speed_leaves_out_missing_peers(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    missing = {"etcd": "install etcd-server", "Kafka": "run `make kafka-broker`"}
    monkeypatch.setattr(speed, "missing_peers", lambda: missing)
    figures = speed.measure(bench)
    assert "etcd is not installed: install etcd-server" in capsys.readouterr().err
    assert len(figures) == 2 * len(speed.UNITS)
    assert all(figure.median > 0 for figure in figures)


@pytest.mark.full_only
def test_transactions_run_without_kafka(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "missing_peers", lambda: {"Kafka": "run `make kafka-broker`"})
    monkeypatch.setattr(transactions, "PARTITION_COUNTS", (2,))
    assert [figure.median > 0 for figure in transactions.commits(bench)] == [True, True]


def test_request_growth_prints_each_request(capsys: pytest.CaptureFixture[str]) -> None:
    request_growth.main(["--count", "2", "--only", "Commit"])
    rows = capsys.readouterr().out.splitlines()[2:]
    assert [row.split()[1] for row in rows] == [
        "OffsetCommit",
        "TxnOffsetCommit",
        "log.v1.Groups.CommitOffsets",
    ]
