"""With certificates, only the nodes of this cluster get a link, and a refused group no client."""

import asyncio
import ssl

import msgspec

from distlog.api.shards import KNOWS_SHARDS
from distlog.cluster.forwarding import Reply
from distlog.cluster.shards.link_messages import (
    OPENING,
    Heartbeat,
    Origin,
    Request,
    decode_link_message,
)
from distlog.cluster.transport.connection import HEADER, encode_frame
from distlog.cluster.transport.handshake import decode_message
from distlog.cluster.transport.limits import CONTROL, Channel
from tests.support import kafka_server
from tests.support.console import Api
from tests.support.kafka_protocol import Key, fetch_values
from tests.support.process_cluster import tls_flags, until
from tests.system.commands import run

LAST_RECORD = Request(1, "LastOrder", msgspec.msgpack.encode(None), 5.0)


async def make_certificates(directory, nodes):
    names = ",".join(dict.fromkeys(node.node_id for node in nodes))
    hosts = ",".join(dict.fromkeys(node.host for node in nodes))
    done = await run("certs", str(directory), "--nodes", names, "--hosts", hosts)
    assert done.status == 0, done.errors
    return directory


def context_of(certificates, holder):
    context = ssl.create_default_context(cafile=certificates / "ca.pem")
    context.load_cert_chain(certificates / f"{holder}.pem", certificates / f"{holder}.key")
    return context


async def problem_of_call(node, context, *messages):
    """Open a link, and send the messages.  Return the refusal, or "" if a call has succeeded."""
    reader, writer = await asyncio.open_connection(node.host, node.peer_port, ssl=context)
    writer.write(OPENING)
    try:
        while True:
            size, _, channel, _ = HEADER.unpack(await reader.readexactly(HEADER.size))
            payload = await reader.readexactly(size - 8)
            if channel == CONTROL:
                return decode_message(payload).problem
            if isinstance(reply := decode_link_message(payload), Reply):
                return reply.fields["problem"] if reply.reason else ""
            frames = [encode_frame(Channel.CALLS, 0, msgspec.msgpack.encode(m)) for m in messages]
            writer.write(b"".join(frames))
            messages = ()
    except asyncio.IncompleteReadError, OSError:
        return "closed"
    finally:
        writer.close()


async def says(node, words):
    async def has_said():
        return words in node.says()

    await until(has_said, f"{node.node_id} says {words!r}")


async def test_only_members_of_registered_groups_may_call(make_cluster, tmp_path):
    cluster = make_cluster(("n1",), shards=2)
    certificates = await make_certificates(tmp_path / "own", cluster)
    cluster.secure(certificates, "admin")
    cluster.start()
    await cluster.all_ready()
    first, second = [(await cluster.status(each)).cluster_id for each in ("n1", "s1n1")]
    member = Origin(1, second, "s1n1", first)

    async def problem(holder, origin):
        context = context_of(certificates, holder)
        return await problem_of_call(cluster["n1"], context, Heartbeat(origin), LAST_RECORD)

    assert await problem("s1n1", member) == ""
    assert "is not a node's" in await problem("admin", member)
    assert "does not belong to s1n1" in await problem("n1", member)
    await says(cluster["n1"], "link refused")
    assert "no member of shard 1" in await problem("n1", Origin(1, second, "n1", first))
    assert "belongs to cluster other" in await problem("s1n1", Origin(1, second, "s1n1", "other"))
    assert "shard replace 1" in await problem("s1n1", Origin(1, "other", "s1n1", first))
    assert "no shard 2" in await problem("s1n1", Origin(2, second, "s1n1", first))

    untrusted = context_of(await make_certificates(tmp_path / "other", cluster), "s1n1")
    untrusted.load_verify_locations(certificates / "ca.pem")
    for context in (untrusted, None):
        assert await problem_of_call(cluster["n1"], context, Heartbeat(member)) == "closed"
    unnamed = await problem_of_call(cluster["n1"], context_of(certificates, "s1n1"), LAST_RECORD)
    assert unnamed == "closed"


async def test_caller_checks_the_certificate_of_shard_0(make_cluster, tmp_path):
    cluster = make_cluster(("n1",), shards=2)
    certificates = await make_certificates(tmp_path / "own", cluster)
    cluster.secure(certificates, "admin")
    received = asyncio.Queue()

    async def pose(reader, writer):
        await reader.readexactly(len(OPENING))
        heartbeat = Heartbeat(Origin(0, "first", "n0", "first"))
        writer.write(encode_frame(Channel.CALLS, 0, msgspec.msgpack.encode(heartbeat)))
        received.put_nowait(await reader.read())
        writer.close()

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*tls_flags(certificates, "n1")[3::2])
    first = cluster["n1"]
    async with await asyncio.start_server(pose, first.host, first.peer_port, ssl=context):
        cluster.start("s1n1")
        refusal = decode_message((await received.get())[HEADER.size :])
        cluster.kill("s1n1")
    assert "does not belong to n0" in refusal.problem


async def test_shard_without_the_policy_file_serves_nobody(make_cluster, tmp_path):
    cluster = make_cluster(("n1",), shards=2)
    cluster.serve_kafka()
    cluster.serve_console()
    (tmp_path / "policy").write_text("p, alice, *, *\n")
    policy = ["--acl-policy", str(tmp_path / "policy")]
    cluster["n1"].arguments += policy
    cluster.start()
    node = cluster["s1n1"]
    await says(node, "shard 1 differs from shard 0 in --acl-policy")

    async with cluster.channel("s1n1") as channel:
        for method in ("Log/Produce", "Log/Consume", "Cluster/TransferLeadership"):
            call = channel.unary_unary(f"/log.v1.{method}")(b"", metadata=[KNOWS_SHARDS])
            assert "shard 1 has not received" in await call.details()
    kafka = kafka_server.Client(*await asyncio.open_connection(node.host, node.kafka_port))
    fetched = await kafka.call(Key.FETCH, 12, fetch_values({"default": {0: 0}}))
    assert fetched.error_code or fetched.responses[0].partitions[0].error_code
    kafka.writer.close()
    assert not (await asyncio.to_thread(Api(node.console_url).send, "GET", "topics")).ok
    assert "is ready for clients" not in node.says()

    await cluster.terminate("s1n1")
    node.arguments += policy
    node.start()
    await says(node, "is ready for clients")
