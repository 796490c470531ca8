"""The commands on the pages about clusters and failures work as documented."""

from pathlib import Path

import pytest

from distlog.client.client import Client
from tests.support.process_cluster import ProcessCluster, free_ports, until
from tests.system.commands import run
from tests.system.file_systems import MIB
from tests.system.manual.runbooks import FOLLOWED, Steps, books, filled, follows, node_lines
from tests.system.member_changes import all_vote
from tests.system.short_journals import JOURNAL, check_equal, copies, flip, load

ALONE = "Most voters are lost"
# Sections that need a failing disk, a Kafka client, shards or a discovery service, and the tests
# that cover them.
ELSEWHERE = {
    "The disk is full": "disks/test_full_disks.py",
    "A transaction stays open": "transactions/test_transaction_tools.py",
    "A shard is down": "shards/drills.py",
    "A shard is lost": "shards/drills.py",
    "Shard 0 is lost": "shards/drills.py",
    "History is lost": "topics/test_tiered.py",
    "An fsync failed": "disks/test_failing_disks.py",
    "Discovery by DNS or Serf": "membership/test_serf.py",
    "Serf": "membership/test_serf.py",
    "DNS": "deploy/test_chart.py",
}
RECORD_COUNT = 50


async def write(cluster: ProcessCluster) -> list[tuple[int, bytes]]:
    """Append some records; return all records of the log."""
    async with Client(cluster.addresses) as client:
        for number in range(RECORD_COUNT):
            await client.produce(b"record %d" % number)
    leader = await cluster.leader_of_any()
    end = await cluster.high_watermark(leader)
    assert end is not None
    return await cluster.read_log(leader, end)


async def have(cluster: ProcessCluster, records: list[tuple[int, bytes]], *node_ids: str) -> None:
    """Check that each of these nodes gets these records, and that the cluster takes more."""
    await cluster.reach(len(records), *node_ids)
    for node_id in node_ids:
        assert await cluster.read_log(node_id, len(records)) == records
    more = await write(cluster)
    assert more[: len(records)] == records
    await cluster.reach(len(more), *node_ids)


@follows("Form a cluster")
async def test_identical_nodes_form_a_cluster(steps: Steps) -> None:
    cluster = steps.stopped()
    command = steps.left[0]
    for node_id in ("n1", "n2", "n3"):
        steps.left[0] = command
        steps.serve(node_id, HOST_PORT=cluster.addresses)
        steps.left.insert(0, command)
    del steps.left[0]
    waited = await steps.run()
    assert b"leads" in waited.output
    await all_vote(cluster, "n1", "n2", "n3")
    listed = (await steps.run()).output.decode().splitlines()
    assert [line.split()[0] for line in listed] == ["NODE", "n1", "n2", "n3"]
    assert "cluster formed" in cluster["n1"].says()
    await have(cluster, await write(cluster), "n1", "n2", "n3")


@follows("Remove (decommission) a node", 1)
async def test_leader_leaves_and_exits(steps: Steps) -> None:
    cluster = await steps.grown()
    records = await write(cluster)
    gone = await cluster.leader()
    left = await steps.run(HOST_PORT=cluster[gone].address)
    assert left.output.decode().startswith(f"{gone} is no longer a member, and stops.")
    assert await cluster[gone].wait_for_exit() == 0
    others = sorted({"n1", "n2", "n3"} - {gone})
    await all_vote(cluster, *others)
    await have(cluster, records, *others)


@follows("Spare nodes")
async def test_spare_replaces_dead_node(steps: Steps) -> None:
    cluster = await steps.grown("--dead-after-s", "2", spares=("n4",))
    records = await write(cluster)
    await steps.run()
    steps.serve("n4", HOST_PORT=",".join(cluster[each].address for each in ("n1", "n2", "n3")))

    async def is_spare() -> bool:
        status = await cluster.status(await cluster.leader())
        return status is not None and "a place:" in " ".join(
            each.waits_for for each in status.planned
        )

    await until(is_spare, "n4 has everything", describe=cluster.describe)
    shown = (await steps.run()).output.decode()
    assert "a place: 3 of 3 voters are there" in shown
    dead = next(each for each in await cluster.followers() if each != "n4")
    cluster.kill(dead)
    left = sorted({"n1", "n2", "n3", "n4"} - {dead})
    await all_vote(cluster, *left)
    await have(cluster, records, *left)


@follows("Read replicas and rack awareness")
async def test_node_for_readers_stays_a_learner(steps: Steps) -> None:
    cluster = await steps.grown(spares=("n4",))
    records = await write(cluster)
    await steps.run()
    host = cluster["n4"].host
    steps.left[0] += f" --kafka-listen {host}:{free_ports(host, 1)[0]}"
    steps.serve("n4", HOST_PORT=cluster["n1"].address)
    await have(cluster, records, "n4")
    shown = await run("cluster", "status", "--server", cluster["n1"].address)
    assert "learner" in node_lines(shown.output)["n4"]


@follows("Grow from one node")
async def test_a_cluster_of_one_grows_to_three(steps: Steps) -> None:
    cluster = steps.stopped()
    first = cluster["n1"]
    steps.serve("n1")
    await cluster.leader("n1")
    records = await write(cluster)
    steps.serve("n2", HOST_PORT=first.address)
    await all_vote(cluster, "n1", "n2")
    nobody = f"{first.host}:{free_ports(first.host, 1)[0]}"
    steps.serve("n3", HOST_PORT=nobody)

    async def waits() -> bool:
        said = cluster["n3"].says().splitlines()
        lines = [line for line in said if "cannot join yet" in line]
        return len(lines) >= 3 and all(nobody in line for line in lines)

    await until(waits, "its --join reaches nobody, and it goes on trying")
    address = cluster["n3"].peer_address
    added = await steps.run(HOST_PEERPORT=address)
    assert added.output == b"n3 is a voter now\n"
    again = await run("cluster", "add", "n3", "--peer", address, "--server", first.address)
    assert (again.status, "n3 is a member already" in again.complaint) == (1, True)
    lines = node_lines((await steps.run()).output)
    roles = sorted(line.split()[1] for line in lines.values())
    assert (list(lines), roles) == (["n1", "n2", "n3"], ["follower", "follower", "leader"])
    await have(cluster, records, "n1", "n2", "n3")


@follows("Remove (decommission) a node")
async def test_cluster_continues_after_leader_removal(steps: Steps) -> None:
    cluster = await steps.grown()
    records = await write(cluster)
    gone = await cluster.leader()
    await steps.run(NODE_ID=gone)

    async def says_so() -> bool:
        return "it was removed from the cluster" in cluster[gone].says()

    await until(says_so, "the removed node says so")
    await cluster.terminate(gone)
    left = sorted({"n1", "n2", "n3"} - {gone})
    await all_vote(cluster, *left)
    await have(cluster, records, *left)


@follows("Replace a dead node")
async def test_node_with_lost_disk_rejoins_empty(steps: Steps) -> None:
    cluster = await steps.grown()
    records = await write(cluster)
    node = cluster["n2"]
    cluster.kill("n2")
    node.wipe()
    await until(lambda: _is_missed(cluster, "n2"), "it is missed")
    # With only two of three nodes up, removing a live one is refused.
    other = (await cluster.followers())[0]
    refused = await run("cluster", "remove", other, "--server", cluster.addresses)
    assert (refused.status, "which is no majority" in refused.complaint) == (1, True)
    await steps.run(NODE_ID="n2")
    empty = node.data_dir.with_name("another-disk")
    member = cluster[await cluster.leader_of_any()].address
    steps.serve("n2", EMPTY_DIR=str(empty), HOST_PORT=member)
    await all_vote(cluster, "n1", "n2", "n3")
    assert empty.is_dir()
    await have(cluster, records, "n1", "n2", "n3")


async def _is_missed(cluster: ProcessCluster, node_id: str) -> bool:
    status = await cluster.status(await cluster.leader_of_any())
    members = status.members if status is not None else ()
    return any(each.node_id == node_id and not each.connected for each in members)


@follows("A node with a damaged journal")
async def test_node_with_bad_journal_reuses_segments(
    steps: Steps,
) -> None:
    cluster = await steps.grown("--checkpoint-interval-s", "0.5")
    await load(cluster, 3 * MIB)
    node = cluster["n2"]
    await cluster.reach(await _end(cluster), "n2")
    await cluster.terminate("n2")
    for journal in (node.data_dir / "groups/0/journal").iterdir():
        flip(journal, 60)
    refused = await run("serve", *node.arguments)
    assert refused.status == 1
    assert "This node may have promised what it lost, so it does not start" in refused.complaint
    assert "its files are kept. Run `distlog cluster rejoin`" in refused.complaint
    done = await steps.run(DATA_DIR=str(node.data_dir), typed="n2")
    assert b"now belongs to a new member n2" in done.output
    (backup,) = node.data_dir.glob("backup-*")
    assert any(backup.rglob("*.journal"))
    kept = (node.data_dir / "groups/0/incoming/topics").glob("*/*.log")
    assert sum(path.stat().st_size for path in kept) >= 3 * MIB
    await steps.run(NODE_ID="n2")
    steps.serve("n2", HOST_PORT=cluster[await cluster.leader_of_any()].address)
    await all_vote(cluster, "n1", "n2", "n3")
    await load(cluster, MIB)
    await check_equal(cluster)


async def _end(cluster: ProcessCluster) -> int:
    end = await cluster.high_watermark(await cluster.leader())
    assert end is not None
    return end


@follows("Move a node to another address")
async def test_moved_node_is_found_at_new_address(steps: Steps) -> None:
    cluster = await steps.grown()
    records = await write(cluster)
    node = cluster["n2"]
    await cluster.terminate("n2")
    node.client_port, node.peer_port = free_ports(node.host, 2)
    steps.serve("n2", HOST_PORT=node.address, HOST_PEERPORT=node.peer_address)

    async def is_known() -> bool:
        status = await cluster.status(await cluster.leader())
        if status is None:
            return False
        (known,) = (member for member in status.members if member.node_id == "n2")
        return (known.client_address, known.peer_address) == (node.address, node.peer_address)

    await until(is_known, "the new address is known", describe=cluster.describe)
    # A restart makes the others forget the address that they heard, but the log has it.
    cluster.kill()
    cluster.start()
    await cluster.leader()
    await until(is_known, "the new address is remembered", describe=cluster.describe)
    await have(cluster, records, "n1", "n2", "n3")


@pytest.mark.full
@follows("A node was away for long")
async def test_returning_node_reports_copy_progress(steps: Steps) -> None:
    # So slow that the copy cannot finish before the test has seen it.
    slow = ("--copy-rate-max", "64KiB")
    cluster = await steps.grown(*JOURNAL, *slow)
    away = (await cluster.followers())[0]
    await cluster.terminate(away)
    await load(cluster, 14 * MIB)
    cluster.start(away)
    await copies(cluster, away)
    shown = (await steps.run()).output
    assert b"COPY" in shown
    assert " MiB from n" in node_lines(shown)[away]
    sources = [node for node in cluster if node.node_id != away]
    await cluster.terminate(*(node.node_id for node in sources))
    for node in sources:
        place = node.arguments.index(slow[0])
        node.arguments[place + 1] = "0"
        node.start()
    await check_equal(cluster)
    said = cluster[away].says()
    assert "this node is too far behind for the leader's journal and copies a checkpoint" in said
    assert "going over to a copied checkpoint" in said


@follows("A segment is damaged")
async def test_damage_is_shown_until_peer_repairs_it(steps: Steps) -> None:
    cluster = await steps.grown("--scrub-interval-s", "1", "--checkpoint-interval-s", "0.5")
    server = ("--server", cluster.addresses)
    created = await run("topic", "create", "events", "--segment-size", "300KiB", *server)
    assert created.status == 0, created
    await load(cluster, 3 * MIB, "events")
    victim = (await cluster.followers())[0]
    node = cluster[victim]
    others = [each for each in cluster.nodes if each != victim]

    async def stores() -> list[Path] | None:
        found = sorted((node.data_dir / "groups/0/topics").glob("*/*.log"))
        return found if len(found) > 8 else None

    store = (await until(stores, "it has them all"))[3]
    # No peer is left to supply the segment, and there is no majority.
    cluster.kill(*others)
    flip(store, 50_000)

    async def is_found() -> bool:
        return "a segment is damaged, so the node fetches it from a peer" in node.says()

    async def is_alone() -> bool:
        status = await cluster.status(victim)
        return status is not None and not status.leader_id

    await until(is_found, "it is found")
    await until(is_alone, "it knows that nobody leads")
    # The command exits with 1 because there is no leader.
    assert "damaged" in node_lines((await steps.run(status=1)).output)[victim]
    cluster.start(*others)

    async def is_replaced() -> bool:
        return "a damaged segment was replaced" in node.says()

    await until(is_replaced, "it is replaced", describe=cluster.describe)
    again = await run("cluster", "status", "--server", cluster.addresses)
    # The status's log section still mentions the damage, so check only the node table.
    assert not any("damaged" in line for line in node_lines(again.output).values())
    await check_equal(cluster)


@follows(ALONE)
async def test_the_last_node_goes_on_alone(steps: Steps) -> None:
    cluster = await steps.grown()
    records = await write(cluster)
    await cluster.reach(len(records))
    cluster.kill("n2", "n3")
    for node_id in ("n2", "n3"):
        cluster[node_id].wipe()
    await cluster.terminate("n1")
    directory = cluster["n1"].data_dir
    inspected = await steps.run(DATA_DIR=str(directory))
    assert str(len(records)).encode() in inspected.output
    await steps.run(DATA_DIR=str(directory), typed="n1")
    assert any(directory.glob("backup-*"))
    verified = await run("verify", str(directory))
    assert verified.status == 0, verified
    steps.serve("n1")
    await cluster.leader("n1")
    await have(cluster, records, "n1")


@follows(ALONE, 1)
async def test_returning_node_joins_recovered_cluster(steps: Steps) -> None:
    cluster = await steps.grown()
    records = await write(cluster)
    await cluster.reach(len(records))
    cluster.kill()
    directory = str(cluster["n1"].data_dir)
    forced = await run("recover", "--force-new-cluster", "--data-dir", directory, "--yes")
    assert forced.status == 0, forced
    cluster.start("n1")
    await cluster.leader("n1")
    await steps.run(DATA_DIR=str(cluster["n2"].data_dir), typed="n2")
    steps.serve("n2", HOST_PORT=cluster["n1"].address)
    await all_vote(cluster, "n1", "n2")
    await have(cluster, records, "n1", "n2")


def test_every_command_of_the_pages_is_run() -> None:
    places = {place for place in books() if place[0] not in ELSEWHERE}
    assert places == FOLLOWED.keys()
    for section, file in ELSEWHERE.items():
        assert (section, 0) in books()
        assert (Path(__file__).parents[1] / file).exists()


def test_unfilled_placeholder_is_detected() -> None:
    command = "distlog serve --node-id NODE_ID --join HOST:PORT[,HOST:PORT] ...  # said"
    places = {"NODE_ID": "n1", "HOST:PORT": "127.0.0.1:1"}
    expected = ["serve", "--node-id", "n1", "--join", "127.0.0.1:1", "--x"]
    assert filled(command, places, ["--x"]) == expected
    with pytest.raises(AssertionError, match="HOST:PORT"):
        filled(command, {"NODE_ID": "n1"})
