"""A checkpoint syncs small logs at the same time, and large logs in turn."""

from distlog.cluster.replica.checkpoints import SYNC_THREAD_COUNT_MAX
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_machine import SimulatedWorker
from tests.support.stories import simulated


@run_by(simulated, ("a",))
async def test_unsynced_bytes_limit_the_threads(cluster, *, monkeypatch):
    log_counts = {}
    submit_all = SimulatedWorker.submit_all

    def counted(worker, actions, thread_count):
        log_counts[thread_count] = len(actions)
        return submit_all(worker, actions, thread_count)

    monkeypatch.setattr(SimulatedWorker, "submit_all", counted)
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=12)
        checkpoints = cluster.leader().node.replica.checkpoints
        monkeypatch.setattr(checkpoints, "write_if_due", lambda: None)
        for partition in range(12):
            await client.produce("t", b"small", partition=partition)
        for partition in (0, 0, 1, 2):
            await client.produce("t", bytes(600_000), partition=partition)
        await checkpoints.write_last()
        assert log_counts.pop(SYNC_THREAD_COUNT_MAX) >= 9
        assert log_counts == {1: 1, 3: 2}

        log_counts.clear()
        await client.produce("t", b"small", partition=0)
        await checkpoints.write_last()
        assert log_counts == {SYNC_THREAD_COUNT_MAX: 1}
