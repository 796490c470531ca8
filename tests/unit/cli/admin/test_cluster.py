"""`distlog cluster`: each node's own status, unreachable nodes, and membership changes."""

import asyncio
import json
from typing import Any

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.cli.admin import addresses, doctor, members
from distlog.cli.admin import cluster as cluster_module
from distlog.cli.admin.cluster import (
    NODE_COLUMNS,
    add_member,
    node_cells,
    node_columns,
    remove_member,
    survey,
    topic_columns,
    topic_rows,
    transfer_leadership,
    view,
)
from distlog.cli.common.terminal import table
from distlog.client import Client
from distlog.errors import (
    DistlogError,
    LeadershipNotTransferred,
    MemberExists,
    MemberNotAdded,
    MemberNotFound,
    MembershipChangeRefused,
    NoLeader,
    NotAuthenticated,
    NotAuthorized,
    TokenKeyMissing,
)
from tests.support.commands import distlog, parsed
from tests.support.fake_cluster import FakeCluster

pytestmark = pytest.mark.slow


async def looked(cluster: FakeCluster) -> list[dict[str, Any]]:
    nodes, _ = await survey(
        parsed(cluster_module, None, "status", "--server", ",".join(cluster.addresses))
    )
    return nodes


async def test_status_shows_own_view_and_leaders_lag() -> None:
    async with FakeCluster() as cluster:
        cluster.leader = 1
        cluster.fill([b"a", b"b"])
        nodes = await looked(cluster)
        assert [node["node_id"] for node in nodes] == ["n1", "n2", "n3"]
        assert [node["role"] for node in nodes] == ["follower", "leader", "follower"]
        assert [node["address"] for node in nodes] == cluster.addresses
        assert [node["lag"] for node in nodes] == [2, 0, 2]
        assert [node["connected"] for node in nodes] == [True] * 3
        assert nodes[0]["topics"] == {"default": {"start_offset": 0, "high_watermark": 2}}


async def test_silent_node_is_shown_as_unreachable() -> None:
    async with FakeCluster() as cluster:
        await cluster.nodes[2].stop()
        cluster.nodes[2].is_down = True
        nodes = await looked(cluster)
        assert [node["role"] for node in nodes] == ["leader", "follower", "unreachable"]
        assert (nodes[2]["connected"], nodes[2]["term"], nodes[2]["lag"]) == (False, None, 2)
        assert nodes[2]["topics"] == {}


DENIED = NotAuthorized(subject="alice", action="describe", resource="*", request_id="1")


@pytest.mark.parametrize("error", [DENIED, NotAuthenticated("unknown user or wrong password")])
async def test_status_fails_if_all_nodes_deny_it(error: DistlogError) -> None:
    async with FakeCluster() as cluster:
        for node in cluster.nodes:
            node.refusals["Status"] = error
        with pytest.raises(type(error)):
            await looked(cluster)


@pytest.mark.parametrize("error", [DENIED, NoLeader(problem="no rules yet", retry_delay_s=1.0)])
async def test_node_that_refuses_its_status_is_not_unreachable(error: DistlogError) -> None:
    async with FakeCluster() as cluster:
        cluster.nodes[2].refusals["Status"] = error
        nodes = await looked(cluster)
        assert [node["role"] for node in nodes] == ["leader", "follower", "unknown"]
        assert nodes[2]["problem"] == str(error)


async def test_doctor_names_node_that_cannot_check_the_token() -> None:
    async with FakeCluster() as cluster:
        cluster.nodes[2].refusals["Status"] = TokenKeyMissing("no keys", 1.0)
        finding, *_ = await doctor.diagnose(parsed(doctor, cluster))
        assert (finding.check, finding.severity, finding.subject) == ("access", "error", "n3")


async def test_node_of_another_cluster_is_flagged() -> None:
    async with FakeCluster() as cluster:
        cluster.leader = 1
        cluster.cluster_id = "c1"
        cluster.nodes[0].other_cluster_id = "c9"
        lost, *others = await looked(cluster)
        assert [node["role"] for node in (lost, *others)] == [
            *("other cluster", "leader", "follower")
        ]
        assert "it is in cluster c9, the others in c1" in lost["problem"]
        assert lost["topics"] == {}


@pytest.mark.parametrize("old_count", [1, 3])
async def test_status_and_doctor_ask_every_address(
    monkeypatch: pytest.MonkeyPatch, old_count: int
) -> None:
    async def resolve(name: str) -> list[str]:
        return ["127.0.0.1", "127.0.0.2"] if name == "localhost" else [name]

    monkeypatch.setattr(addresses, "resolve", resolve)
    async with FakeCluster() as old, FakeCluster(host="127.0.0.1") as restored:
        old.cluster_id = "c1"
        restored.cluster_id = "c2"
        named = restored.addresses[0].replace("127.0.0.1", "localhost")
        servers = ("--server", ",".join([named, *old.addresses[:old_count]]))
        status = parsed(cluster_module, None, "status", *servers)
        _, (problem,) = await survey(status)
        assert f"cluster c2 at {restored.addresses[0]}; cluster c1 at " in problem
        assert await asyncio.to_thread(cluster_module.run, status) == 1
        finding, *_ = await doctor.diagnose(parsed(doctor, None, *servers))
        assert (finding.check, finding.severity) == ("cluster", "error")


def transferred(cluster: FakeCluster, *arguments: str) -> Any:
    servers = ",".join(cluster.addresses)
    command = ("transfer-leadership", "--server", servers, *arguments)
    return transfer_leadership(parsed(cluster_module, None, *command))


async def test_transfer_request_goes_to_leader() -> None:
    async with FakeCluster() as cluster:
        cluster.leader = 1
        assert await transferred(cluster, "--to", "n3") == "n3"
        assert cluster.leader == 2
        assert await transferred(cluster) == "n1"


async def test_failed_transfer_prints_reason() -> None:
    async with FakeCluster() as cluster:
        with pytest.raises(LeadershipNotTransferred, match="n9 is not another voter"):
            await transferred(cluster, "--to", "n9")


def changed(cluster: FakeCluster, action: str, *arguments: str) -> Any:
    command = (action, "--server", ",".join(cluster.addresses), *arguments)
    change = add_member if action == "add" else remove_member
    return change(parsed(cluster_module, None, *command))


async def test_add_returns_once_node_is_a_voter() -> None:
    async with FakeCluster() as cluster:
        cluster.leader = 1
        await changed(cluster, "add", "n4", "--peer", "127.0.0.1:8431")
        assert cluster.members["n4"] is False
        with pytest.raises(MemberExists):
            await changed(cluster, "add", "n4", "--peer", "127.0.0.1:8431")


async def test_add_of_absent_node_times_out_with_hint() -> None:
    async with FakeCluster() as cluster:
        with pytest.raises(
            MemberNotAdded, match="cannot reach it at nowhere:1: check that it runs"
        ):
            await changed(cluster, "add", "n4", "--peer", "nowhere:1", "--timeout", "0.3")


async def test_remove_waits_for_previous_change() -> None:
    async with FakeCluster() as cluster:
        cluster.leader = 2
        cluster.changes_under_way = 2
        await changed(cluster, "remove", "n1")
        assert list(cluster.members) == ["n2", "n3"]
        with pytest.raises(MemberNotFound, match="no member is called n1"):
            await changed(cluster, "remove", "n1")


async def test_remove_survives_lost_response() -> None:
    async with FakeCluster() as cluster:
        cluster.loses_answers = 1
        await changed(cluster, "remove", "n3")
        assert "n3" not in cluster.members


async def test_unsafe_removal_needs_force() -> None:
    async with FakeCluster() as cluster:
        with pytest.raises(MembershipChangeRefused, match="too few are up"):
            await changed(cluster, "remove", "n2")
        await changed(cluster, "remove", "n2", "--force")
        assert "n2" not in cluster.members


async def test_members_are_shown_beside_discovery() -> None:
    async with FakeCluster() as cluster:
        server = cluster.addresses[1]
        finished = await distlog("cluster", "members", "--server", server)
        assert (finished.code, finished.error) == (0, "")
        lines = finished.output.decode().splitlines()
        assert [line.split() for line in (lines[0], lines[1], lines[4])] == [
            list(members.COLUMNS),
            ["n1", "voter", "-", "-", "-", "n1:1", "-"],
            ["n9", "-", "alive", "2", "s", "n9:2", "-", "1"],
        ]
        finished = await distlog("cluster", "members", "--server", server, "--json")
        shown = json.loads(finished.output)
        assert shown["seen_age_s"] == 0.5
        assert [each["role"] for each in shown["nodes"]] == ["voter"] * 3 + [None]
        assert shown["nodes"][3]["seen"]["status"] == "alive"
        nowhere = await distlog("cluster", "members", "--server", "127.0.0.1:1")
        assert (nowhere.code, "no answer from 127.0.0.1:1" in nowhere.error) == (1, True)


async def test_leave_goes_to_address_of_node() -> None:
    async with FakeCluster() as cluster:
        finished = await distlog("leave", "--server", cluster.addresses[1])
        assert finished.code == 0
        assert finished.output.decode().startswith("n2 is no longer a member, and stops.")
        finished = await distlog("cluster", "leave", "--server", cluster.addresses[2])
        assert (finished.code, cluster.left) == (0, ["n2", "n3"])
        finished = await distlog("leave", "--server", ",".join(cluster.addresses))
        assert (finished.code, "one address" in finished.error) == (2, True)


async def test_target_is_set_and_plan_is_shown() -> None:
    async with FakeCluster() as cluster:
        cluster.leader = 1
        server = ",".join(cluster.addresses)
        finished = await distlog("cluster", "target", "3", "--server", server)
        assert (finished.code, cluster.target) == (0, 3)
        assert finished.output == b"the target is 3 voters\n"
        cluster.planned = [
            log_pb2.PlannedChange(
                change="remove", node_id="n3", why="it failed", waits_for="its place"
            ),
            log_pb2.PlannedChange(change="promote", node_id="n4", why="it has all"),
        ]
        cluster.group_count = 2
        finished = await distlog("cluster", "status", "--server", server)
        *_, planned, groups, _topics = finished.output.decode().split("\n\n")
        assert groups == "consumer groups: 2 (distlog group list)"
        assert planned.splitlines() == [
            "MEMBER  PLANNED  BECAUSE     WAITS FOR",
            "n3      remove   it failed   its place",
            "n4      promote  it has all  nothing: it is next",
        ]
        assert (await looked(cluster))[1]["target"] == 3


def test_the_tables_have_a_column_for_each_node() -> None:
    nodes = [
        node_of("n1", "leader", 0, {"default": {"start_offset": 3, "high_watermark": 12}}),
        node_of("n2", "unreachable", None, {}),
    ]
    cells = [node_cells(node, nodes) for node in nodes]
    assert table(("NODE", "ROLE"), [row[:2] for row in cells]).splitlines() == [
        "NODE  ROLE",
        "n1    leader",
        "n2    unreachable",
    ]
    assert node_columns(nodes) == list(NODE_COLUMNS)
    assert cells[1] == ["n2", "unreachable", "h:1", "-", "-", "-", "no", "-", "-", "-"]
    assert topic_columns(nodes) == [
        "TOPIC",
        "START OFFSET",
        "HIGH WATERMARK n1",
        "HIGH WATERMARK n2",
    ]
    assert topic_rows(nodes) == [["default", "3", "12", "-"]]


async def test_status_shows_every_partition() -> None:
    async with FakeCluster() as cluster:
        async with Client(cluster.addresses) as client:
            await client.create_topic("jobs", partition_count=3)
        cluster.fill([b"x"] * 2, "jobs", 1)
        cluster.fill([b"x"] * 5, "jobs", 2)
        nodes = await looked(cluster)
        assert nodes[0]["topics"]["default"] == {"start_offset": 0, "high_watermark": 0}
        assert nodes[0]["topics"]["jobs"]["high_watermark"] == 7
        # This node has not applied the added partitions yet.
        nodes[2]["topics"]["jobs"] = {"start_offset": 0, "high_watermark": 0}
        assert topic_columns(nodes)[:3] == ["TOPIC", "PARTITION", "START OFFSET"]
        assert topic_rows(nodes) == [
            ["default", "0", "0", "0", "0", "0"],
            ["jobs", "0", "0", "0", "0", "0"],
            ["jobs", "1", "0", "2", "2", "-"],
            ["jobs", "2", "0", "5", "5", "-"],
        ]


async def test_durability_is_shown_if_a_node_skips_fsync() -> None:
    async with FakeCluster() as cluster:
        cluster.nodes[1].durability = "os"
        await cluster.nodes[2].stop()
        cluster.nodes[2].is_down = True
        nodes = await looked(cluster)
        assert [node["durability"] for node in nodes] == ["fsync", "os", None]
        assert node_columns(nodes)[-1] == "DURABILITY"
        assert [node_cells(node, nodes)[-1] for node in nodes] == ["fsync", "os", "-"]


def test_status_shows_transfer_progress_and_damage() -> None:
    node = node_of("n1", "follower", 7, {})

    def cells(**changed: Any) -> list[str]:
        return node_cells({**node, **changed}, [node])

    assert cells()[-2:] == ["ok", "-"]
    copy = {"source": "n2", "size": 3 << 20, "done_size": 1 << 20, "problem": ""}
    assert cells(copy=copy)[-1] == "1.0 of 3.0 MiB from n2"
    copy |= {"problem": "no room", "source": ""}
    assert cells(copy=copy)[-1] == "1.0 of 3.0 MiB, waits"
    assert cells(damaged=["a segment"])[-2] == "damaged"


@pytest.mark.parametrize(
    ("uptime_s", "text"),
    [(0.4, "0s"), (59.9, "59s"), (61, "1m 1s"), (3725, "1h 2m"), (90000, "1d 1h")],
)
def test_uptime_is_shown_in_two_units(uptime_s: float, text: str) -> None:
    node = node_of("n1", "leader", 0, {}) | {"uptime_s": uptime_s, "ready": True}
    assert cluster_module.health_cells(node)[1:4] == ["yes", "-", text]


def test_recent_problems_are_sorted_and_escaped() -> None:
    def line(number: int, text: str) -> dict[str, Any]:
        return {"time_ms": 1000 * number, "level": "warning", "logger": "distlog.x", "text": text}

    one = node_of("n1", "leader", 0, {}) | {"last_problems": [line(n, "old") for n in range(9)]}
    other = node_of("n2", "follower", 0, {}) | {"last_problems": [line(9, "a\x1b[2Jb\n  c")]}
    rows = cluster_module.problem_rows([one, other])
    assert len(rows) == cluster_module.PROBLEM_COUNT_MAX
    assert rows[-1] == ["1970-01-01T00:00:09.000Z", "n2", "warning", "a?[2Jb c"]
    assert rows[0][0] == "1970-01-01T00:00:05.000Z"


@pytest.mark.parametrize("value", ["0.1", "4000", "x", "nan"])
async def test_watch_interval_is_bounded(value: str) -> None:
    finished = await distlog("cluster", "status", "--watch", value, "--server", "h:1")
    assert finished.code == 2
    assert "from 0.5 to 3600" in finished.error


async def test_watch_needs_a_terminal() -> None:
    for flags in ((), ("--json",)):
        finished = await distlog("cluster", "status", "--watch", *flags, "--server", "h:1")
        assert finished.code == 2
        assert "--watch" in finished.error


def node_of(node_id: str, role: str, number: int | None, topics: dict[str, Any]) -> dict[str, Any]:
    return {
        "node_id": node_id,
        "address": "h:1",
        "role": role,
        "rack": None,
        "connected": number is not None,
        "term": number,
        "applied_index": number,
        "lag": number,
        "storage_full": None if number is None else False,
        "stall_max_ms": None if number is None else 0.0,
        "stall_count": None if number is None else 0,
        "durability": None if number is None else "fsync",
        "copy": None,
        "damaged": None if number is None else [],
        "version": "0",
        "level": None if number is None else 1,
        "level_max": None if number is None else 2,
        "ready": None,
        "state": None,
        "problem": "",
        "uptime_s": None,
        "disk_free": None,
        "journal_disk_free": None,
        "last_problems": [],
        "topics": topics,
    }


def test_highest_level_is_shown_only_while_versions_differ() -> None:
    new = node_of("n1", "leader", 1, {})
    down = node_of("n2", "follower", None, {})
    for nodes, level_max in (([new, down], None), ([new, {**new, "level_max": 1}], "2")):
        titles = cluster_module.node_columns(nodes)
        cells = cluster_module.node_cells(new, nodes)
        shown = dict(zip(titles, cells, strict=True))
        assert (shown["LEVEL"], shown.get("LEVEL MAX")) == ("1", level_max)


async def test_exit_code_tells_if_leader_exists() -> None:
    async with FakeCluster() as cluster:
        server = cluster.addresses[0]
        finished = await distlog("cluster", "status", "--server", server, "--json")
        assert (finished.code, finished.error) == (0, "")
        status = json.loads(finished.output)
        assert status["leader"] == "n1"
        assert [node["node_id"] for node in status["nodes"]] == ["n1", "n2", "n3"]
        cluster.leader = None
        cluster.election_rounds = 1000
        finished = await distlog("cluster", "status", "--server", server)
        assert (finished.code, finished.error) == (1, "")
        assert b"HIGH WATERMARK n3" in finished.output
        cluster.is_formed = False
        cluster.problem = "the cluster is not formed yet: waiting for n9"
        cluster.nodes[1].is_down = True
        finished = await distlog("cluster", "status", "--server", ",".join(cluster.addresses))
        assert (finished.code, finished.error) == (1, "")
        first, *lines = finished.output.decode().splitlines()
        assert first == "there is no cluster yet:"
        addresses = cluster.addresses
        assert lines[0] == f"  {addresses[0]} n1: {cluster.problem}"
        assert lines[1].startswith(f"  {addresses[1]}: no answer from {addresses[1]}")
        assert len(lines) == 3
        # Watching gives the same result.
        servers = ",".join(cluster.addresses)
        watched = await view(parsed(cluster_module, None, "status", "--server", servers))
        assert watched == finished.output.decode().rstrip("\n")
