"""The comparison with other systems: its table, its targets, and its output when a system is missing."""

from __future__ import annotations

import json

import pytest

from benchmarks import peers
from benchmarks.peers import ETCD, GRPC, KAFKA, KAFKA_PROTOCOL, ONE, ROWS, SMALL_IN


def figures(one_ms: float, small_per_s: float) -> dict[str, float]:
    return {row.name: 1.0 for row in ROWS} | {ONE.name: one_ms, SMALL_IN.name: small_per_s}


def test_table_has_medians_spread_and_verdicts() -> None:
    found = {
        GRPC: [figures(1.5, 900_000), figures(1.6, 800_000), figures(1.0, 850_000)],
        KAFKA_PROTOCOL: [figures(1.3, 500_000)],
        ETCD: [figures(1.0, 40_000)],
        KAFKA: [figures(0.8, 400_000)],
    }
    lines = peers.table_of(found).splitlines()
    one = next(line for line in lines if line.startswith(f"| {ONE.name}"))
    assert "| 1.50 (1.00 to 1.60) |" in one
    assert "distlog, gRPC: at most 1.5 x etcd; is 1.50 x, met" in one
    assert "distlog, Kafka protocol: at most 1 x etcd; is 1.30 x, MISSED" in one
    small = next(line for line in lines if line.startswith(f"| {SMALL_IN.name}"))
    assert "| 850,000 (800,000 to 900,000) |" in small
    assert "at least 2 x Kafka, no fsync; is 2.12 x, met" in small


@pytest.mark.timeout(180)
def test_missing_peer_is_named_and_skipped(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    missing = {"etcd": "install etcd-server", "Kafka": "run `make kafka-broker`"}
    monkeypatch.setattr(peers, "missing_peers", lambda: missing)
    peers.main(["--quick", "--json"])
    output = capsys.readouterr()
    assert "etcd is not installed: install etcd-server" in output.err
    report = json.loads(output.out)
    assert set(report["runs"]) == {GRPC, KAFKA_PROTOCOL}
    assert all(value > 0 for runs in report["runs"].values() for value in runs[0].values())
