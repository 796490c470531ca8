"""A read-only port refuses by operation, wherever the leader is."""

from distlog.server.grpc.handling.rpcs import RPCS
from distlog.server.http.gateway import only_reads
from tests.simulation.consoles import Console
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import followers, simulated, wait_for_leader

CHANGES = [
    ("POST", "/v1/topics", {"name": "new"}),
    ("POST", "/v1/topics/default/records", "x"),
    ("DELETE", "/v1/topics/default/records", None),
    ("POST", "/v1/groups/g/reset", {"to": "latest", "topic": "default"}),
    ("POST", "/v1/queues/q/take", {"topic": "default"}),
    ("POST", "/v1/cluster/leader", {}),
    ("DELETE", "/v1/transactions/t", None),
    ("POST", "/subjects/s/versions", {"schema": '"int"'}),
    ("PUT", "/config", {"compatibility": "NONE"}),
]
READS = ["topics", "topics/default/records", "topics/default/export", "groups", "rules", "users"]


def test_only_reading_calls_count_as_reads() -> None:
    verbs = (
        "Consume",
        "Describe",
        "List",
        "Get",
        "Find",
        "Check",
        "Fetch",
        "Status",
        "OffsetFor",
        "Watch",
    )
    names = [name.split(".")[-1] for name, each in RPCS.items() if only_reads(each.operation)]
    assert names
    assert [each for each in names if not each.startswith(verbs)] == []


@run_by(simulated)
async def test_port_refuses_its_own_callers_but_serves_other_nodes(
    cluster: SimulatedCluster,
) -> None:
    await wait_for_leader(cluster)
    leader = cluster.leader()
    (first, second) = followers(cluster)
    assert leader is not None
    closed = [
        Console(cluster, each, None, (), console_read_only="true") for each in (leader, first)
    ]
    other = Console(cluster, second, None, ())
    for console in closed:
        for method, path, body in CHANGES:
            status, refusal = await console.call(method, path, {}, body)
            assert (status, "only reads" in refusal["message"]) == (403, True), path
        for path in READS:
            assert await console.ask("GET", f"/v1/{path}", {}) == 200
        # This POST only looks for a schema.
        assert await console.ask("POST", "/subjects/s", {}, {"schema": '"int"'}) == 404
    assert await other.ask("POST", "/v1/topics/default/records", {}, "x") == 201


@run_by(simulated)
async def test_port_lists_jobs_but_changes_none(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    first, second = followers(cluster)
    closed = Console(cluster, first, None, (), console_read_only="true")
    other = Console(cluster, second, None, ())
    Console(cluster, cluster.leader(), None, ())
    assert await other.ask("PATCH", "/v1/queues/q", {}, {}) == 204
    assert await other.ask("POST", "/v1/queues/q/take", {}, {"topic": "default"}) == 200
    assert await closed.ask("GET", "/v1/queues/q/jobs", {}) == 200
    jobs = {"jobs": [{"topic": "default", "partition": 0, "offset": "0"}]}
    assert await closed.ask("POST", "/v1/queues/q/cancel", {}, jobs) == 403
