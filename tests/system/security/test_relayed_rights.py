"""On real nodes, a relayed call has the rights of a direct call to its target, and never more."""

import json
import signal
import time
from pathlib import Path

import grpc
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import ClusterStub
from distlog.api.login import login_metadata, token_metadata
from distlog.api.route import ROUTE, member_route
from distlog.client import Client, Rule
from distlog.client.tls import tls_credentials
from distlog.errors import DistlogError, NotAuthenticated, NotAuthorized, NotLeader, NotRelayed
from tests.support.authorities import Pki
from tests.support.grpc_server import keeping_statuses, refusal
from tests.support.process_cluster import CHANNEL_OPTIONS, until
from tests.support.relayed import routed
from tests.support.tokens import AUDIENCE, ISSUER, KEY, key_set, signed
from tests.unit.server.grpc.matrix import ROWS, outcome


def certify(cluster, directory):
    pki = Pki(directory)
    for node in cluster:
        pki.node(node.node_id, hosts=[node.host])
    pki.client("root")
    cluster.secure(directory, "root")
    return pki


def concatenate(destination, *sources):
    Path(destination).write_text("".join(Path(each).read_text() for each in sources))


def channel_to(node, pki, paths):
    credentials = tls_credentials(pki.ca, paths.cert, paths.key)
    return keeping_statuses(grpc.aio.secure_channel(node.address, credentials, CHANNEL_OPTIONS))


async def audited(node, request_id):
    async def line():
        path = node.data_dir / "audit.log"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return next((json.loads(each) for each in lines if request_id in each), None)

    return await until(line, "the line of the audit log")


async def start_and_connect(cluster):
    """Start the nodes.  Return `who(channel, target, *metadata)`, which calls WhoAmI there."""

    async def are_connected():
        lists = [await cluster.servers(node_id) for node_id in cluster.nodes]
        return all(lists) and all(each.connected for servers in lists for each in servers)

    async def know_rules():
        codes = []
        for node_id in cluster.nodes:
            async with cluster.channel(node_id) as channel:
                codes.append(await ClusterStub(channel).WhoAmI(log_pb2.WhoAmIRequest()).code())
        return grpc.StatusCode.UNAVAILABLE not in codes

    cluster.start()
    await cluster.all_ready()
    await until(are_connected, "all nodes are connected")
    await until(know_rules, "all nodes know the rules")
    async with cluster.channel("n1") as first:
        cluster_id = (await outcome(first, "GetServers", "")).cluster_id

    def who(channel, target, *metadata):
        route = (ROUTE, member_route(cluster_id, target))
        return ClusterStub(channel).WhoAmI(log_pb2.WhoAmIRequest(), metadata=(route, *metadata))

    return who


async def not_relayed(call):
    error = (await refusal(call)).error
    assert isinstance(error, NotRelayed), error
    return error.problem


@pytest.mark.parametrize(
    ("node_ids", "shards"),
    [(["n1", "n2"], 1), (["n1"], 2)],
    ids=["through a follower", "through another shard"],
)
async def test_leader_decides_and_audits(make_cluster, tmp_path, node_ids, shards):
    cluster = make_cluster(node_ids, shards=shards)
    pki = certify(cluster, tmp_path / "certs")
    cluster.start()
    await cluster.all_ready()
    leader = cluster[await cluster.leader()]
    (entry,) = (each for each in cluster if each is not leader)
    async with Client(leader.address, credentials=cluster.credentials) as root:
        await root.create_topic("orders-1")
        await root.change_policy(add=[Rule("root", "*", "*"), Rule("exact", "orders-1", "produce")])
    async with channel_to(entry, pki, pki.client("exact")) as plain:
        assert isinstance(await outcome(plain, "Produce", "orders-1"), NotLeader)
    async with routed(channel_to(entry, pki, pki.paths("exact"))) as channel:
        for method in ("Produce", "ProduceStream", "ProduceBatch", "Transact"):
            answer = await outcome(channel, method, "orders-1")
            assert not isinstance(answer, DistlogError | None), method
        for row in ROWS:
            if not row.allowed["exact"]:
                denial = await outcome(channel, row.method, row.topic)
                assert isinstance(denial, NotAuthorized), row
    line = await audited(leader, denial.request_id)
    assert line["subject"] == "exact"
    assert line["peer"].startswith("ipv4:127.")
    assert line["entry"] == (entry.node_id if shards == 1 else "s1n1 of shard 1")
    await cluster.terminate()


async def test_weaker_entry_lends_no_certificate(make_cluster, tmp_path):
    cluster = make_cluster()
    pki = certify(cluster, tmp_path / "certs")
    other = Pki(tmp_path / "other", "other")
    both = tmp_path / "both.pem"
    concatenate(both, pki.ca, other.ca)
    cluster["n2"].arguments += ["--client-certificates", "none"]
    cluster["n3"].arguments += ["--tls-ca", str(both)]
    # Alice shows a chain, with an authority that the nodes do not know.
    below = Pki(tmp_path / "below", "below")
    below.put_below(pki)
    alice = below.client("alice")
    concatenate(alice.cert, alice.cert, below.ca)
    who = await start_and_connect(cluster)
    async with (
        cluster.channel("n1") as strict,
        cluster.channel("n2") as lax,
        channel_to(cluster["n3"], pki, other.client("root")) as stranger,
        channel_to(cluster["n3"], pki, alice) as known,
    ):
        assert (await who(strict, "n3")).subject == "root"
        assert (await who(strict, "n2")).subject == ""
        assert "--client-certificates" in await not_relayed(who(lax, "n1"))
        assert "n3 trusts a CA" in await not_relayed(who(stranger, "n1"))

        async def outcomes():
            found = []
            for channel in (stranger, known):
                try:
                    found.append((await who(channel, "n1")).subject)
                except grpc.aio.AioRpcError as error:
                    found.append(error.code())
            return found

        async def has_dropped():
            return await outcomes() == [grpc.StatusCode.UNAVAILABLE, "alice"]

        concatenate(both, pki.ca)
        cluster["n3"].signal(signal.SIGHUP)
        await until(has_dropped, "n3 shuts out only the clients of the other authority")


async def test_target_checks_logins(make_cluster, tmp_path):
    keys = tmp_path / "keys.json"
    keys.write_bytes(key_set(KEY))
    issuer = ["--oidc-issuer", ISSUER, "--oidc-audience", AUDIENCE, "--oidc-keys", str(keys)]
    cluster = make_cluster(["n1", "n2"], *issuer, "--insecure-passwords")
    who = await start_and_connect(cluster)
    async with Client(cluster.addresses) as client:
        await client.set_user("bob", "a long password")
    target = await cluster.leader()
    (entry,) = await cluster.followers()
    async with cluster.channel(entry) as channel:
        password = login_metadata("bob", "a long password")
        assert (await who(channel, target, *password)).subject == "bob"
        token = token_metadata(signed(exp=time.time() + 600))
        assert (await who(channel, target, *token)).subject == "oidc:alice"
        for login in (login_metadata("bob", "wrong"), token_metadata(signed(aud="mail"))):
            error = (await refusal(who(channel, target, *login))).error
            assert isinstance(error, NotAuthenticated)
            request_id = error.problem.rpartition("(request ")[2].split()[0]
            assert (await audited(cluster[target], request_id))["entry"] == entry


async def test_refusals_name_their_flag(make_cluster):
    cluster = make_cluster()
    cluster["n2"].arguments += ["--acl-administrators", "root", "--insecure-passwords"]
    cluster["n3"].arguments += ["--relay-calls", "false"]
    who = await start_and_connect(cluster)
    async with cluster.channel("n1") as first, cluster.channel("n3") as off:
        assert await not_relayed(who(first, "n2")) == "n1 and n2 differ in --acl-administrators"
        login = login_metadata("bob", "a long password")
        assert "--insecure-passwords" in await not_relayed(who(first, "n2", *login))
        assert await not_relayed(who(first, "n3")) == "n3 runs with --relay-calls false"
        assert await not_relayed(who(off, "n1")) == "n3 runs with --relay-calls false"
        assert (await who(off, "n3")).needs_no_rule
