"""The final checks of a run: compare the clients' history with every node's log.

The logs are read over gRPC and, after a clean stop, from their files.
"""

from tests.support.process_cluster import ProcessCluster
from tests.system.checker import History, NodeLog, problems_of_run
from tests.system.stored_log import differences, read_stored_log


async def check_over_grpc(cluster: ProcessCluster, history: History, high_watermark: int) -> None:
    """Read the whole log from every node, and fail on any violated guarantee."""
    await cluster.reach(high_watermark)
    logs = [
        NodeLog(f"{node.node_id} (gRPC)", await cluster.read_long_log(node.node_id, high_watermark))
        for node in cluster.running
    ]
    problems = problems_of_run(history, logs)
    assert problems == [], "\n".join(problems)


async def check_files(
    cluster: ProcessCluster, history: History | None = None
) -> list[tuple[int, bytes]]:
    """Stop all nodes and read their files.

    Fail on a difference or, given a history, on any violated guarantee.

    Return (offset, value) of all records.
    """
    await cluster.terminate()
    stored = [read_stored_log(f"{node.node_id} (files)", node.log_directory) for node in cluster]
    problems = [problem for log in stored for problem in log.problems]
    if history is not None:
        problems += problems_of_run(history, [log.as_node_log() for log in stored])
    problems += differences(stored)
    assert problems == [], "\n".join(problems)
    return stored[0].records
