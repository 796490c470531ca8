"""The benchmarks run at their smallest size.  These tests say nothing about time.

They share one cluster, and run some sections of each program.
`make bench BENCH=--quick` runs all sections.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import pytest

from benchmarks.client import compression, ordinary, shared_client
from benchmarks.harness import cluster
from benchmarks.harness.program import Bench, Section
from benchmarks.harness.releases import Version
from benchmarks.kafka import mirror
from benchmarks.nodes import memory, operations, quotas
from benchmarks.profiles import request_growth, where_time_goes
from benchmarks.queues import __main__ as queues
from benchmarks.queues import celery_brokers, celery_faults, ordered
from benchmarks.shards import moves
from benchmarks.storage import backup_rates, keys, many_partitions
from benchmarks.stubs import __main__ as stubs
from benchmarks.usual import __main__ as usual
from benchmarks.usual.loads import LOADS, Load
from tests.support import prepared
from tests.support.process_cluster import DISTLOG

pytestmark = pytest.mark.full
SECTIONS = {
    **{f"ordinary-{name}": section for name, section in ordinary.SECTIONS.items()},
    "compression": compression.compression,
    **{f"memory-{name}": memory.SECTIONS[name] for name in ("producers", "compaction")},
    "moves-records": moves.records,
    "operations-failover": operations.failover,
    **{f"keys-{name}": section for name, section in keys.SECTIONS.items()},
    "where_time_goes-consume": where_time_goes.consume,
}


@pytest.fixture(scope="module", autouse=True)
def forked_nodes() -> Iterator[None]:
    """Start ordinary nodes from the fork server.  test_record_path.py starts new interpreters."""
    spawn = cluster.spawn

    def fork(command: list[str], output: BinaryIO, variables: dict[str, str]) -> object:
        if tuple(command[:3]) != DISTLOG:
            return spawn(command, output, variables)
        source = variables.get("PYTHONPATH", "")
        return prepared.start("n1", command[3:], output.fileno(), variables, source)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "spawn", fork)
        yield


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    with Bench(tmp_path_factory.mktemp("bench"), "quick", 1) as bench:
        yield bench


@pytest.mark.parametrize("section", SECTIONS.values(), ids=SECTIONS)
def test_section_measures(section: Section, bench: Bench) -> None:
    figures = section(bench)
    assert any(figure.median > 0 for figure in figures)
    assert len({figure.name for figure in figures}) == len(figures)


def test_memory_of_schemas_is_measured(bench: Bench) -> None:
    # The memory may not grow measurably at this size.
    assert [figure.unit for figure in memory.schemas(bench)] == ["MiB"]


def test_backup_rates_are_measured(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in backup_rates.KEYS.items():
        monkeypatch.setenv(name, value)
    with Bench(bench.directory, "quick", 1) as own:
        assert [figure.median > 0 for figure in backup_rates.small(own)] == [True] * 6


@pytest.mark.parametrize("section", ["stop", "join"])
def test_many_partitions_are_measured(section: str, bench: Bench) -> None:
    figures = many_partitions.figures_of(bench, Version(bench.directory), section, [4])
    assert [figure.median > 0 for figure in figures] == [True, True]


@pytest.mark.skipif(None in map(shutil.which, ("etcd", "go")), reason="needs etcd and Go")
def test_stubs_are_measured_beside_etcd(bench: Bench) -> None:
    found = stubs.measure(bench)
    assert list(found) == list(stubs.LOADS)
    assert all(run > 0 for systems in found.values() for runs in systems.values() for run in runs)


def test_shared_client_survives_a_failover(capsys: pytest.CaptureFixture[str]) -> None:
    shared_client.main(["--quick"])
    out = capsys.readouterr().out
    assert "with 1 killed leaders" in out
    assert "| flush | " in out


def test_usual_loads_survive_failure_and_missing_java(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(usual, "missing_peers", lambda: {"Kafka": "run `make kafka-broker`"})
    monkeypatch.setattr(usual, "TOOLS", tmp_path)
    monkeypatch.setitem(LOADS, "unread-16", Load(lambda _: {"leader": 1 / 0}, 1))
    loads = ["unread-16", "steady-16", "large-16", "java-1"]
    with pytest.raises(SystemExit, match="some loads have failed"):
        usual.main(["--quick", "--directory", str(tmp_path), "--only", *loads])
    out, err = capsys.readouterr()
    assert "Kafka is not installed" in err
    assert "The Java client is not installed" in err
    assert out.count(" failed: ") == 1
    assert "`unread-16` on distlog failed: ZeroDivisionError" in out
    assert "| read 1 KiB, 16 partitions | " in out
    assert "to a consumer, 16 partitions, p99 | " in out
    assert "Java" not in out
    assert list(tmp_path.iterdir()) == []


def test_queues_run_without_peers(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queues, "missing_peers", lambda: {"Kafka": "", "NATS": ""})
    figures = [*queues.peers(bench), *queues.delays(bench)]
    # Memory and CPU time may not grow measurably at this size.
    timed = [each for each in figures if each.unit in ("jobs/s", "ms")]
    assert [each.median > 0 for each in timed] == [True] * 7


def test_ordered_queues_run(bench: Bench) -> None:
    figures = [each for section in ordered.SECTIONS.values() for each in section(bench)]
    assert [each.median > 0 for each in figures if each.unit != "MiB"] == [True] * 4


def test_celery_runs_without_peers(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(celery_brokers, "peer_urls", lambda _: {})
    with Bench(bench.directory, "quick", 1) as own:
        own.cluster = bench.cluster
        assert [each.median > 0 for each in celery_brokers.brokers(own)] == [True] * 5


def test_celery_with_late_acknowledgements_loses_no_task(bench: Bench) -> None:
    figures = celery_faults.figures_of("distlog, late", bench)
    lost = [each.median for each in figures if each.name.endswith("lost")]
    assert lost == [0] * len(celery_faults.FAULTS)


def test_mirror_is_measured_without_kafka(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror, "source_of", lambda _: bench.cluster.addresses("kafka"))
    assert [each.median > 0 for each in mirror.SECTIONS["small"](bench)] == [True] * 3


def test_quotas_are_measured(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    names = "librdkafka, single records", "librdkafka, compressed batches"
    monkeypatch.setattr(quotas, "LOADS", {name: quotas.LOADS[name] for name in names})
    assert [each.unit for each in quotas.request_time(bench)] == ["%"] * 4


def test_request_growth_prints_each_request(capsys: pytest.CaptureFixture[str]) -> None:
    request_growth.main(["--count", "2", "--only", "Commit"])
    rows = capsys.readouterr().out.splitlines()[2:]
    assert [row.split()[1] for row in rows] == [
        "OffsetCommit",
        "TxnOffsetCommit",
        "log.v1.Groups.CommitOffsets",
    ]
