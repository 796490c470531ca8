"""Kafka's own tools manage passwords and permissions on three real nodes with certificates."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

from tests.support.kafka_clients import confluent_write
from tests.support.process_cluster import ProcessCluster
from tests.system.certificates import Certified
from tests.system.commands import Finished, run
from tests.system.conftest import MakeCluster
from tests.system.kafka_tools import needs_java, tool

LOGIN = "org.apache.kafka.common.security.scram.ScramLoginModule required"


@needs_java
async def test_kafka_tools_manage_users_and_acls(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster()
    certified, address = await secured(cluster, tmp_path)
    await certified.start()
    await say(certified, "acl", "add", "admin", "*", "*")
    await say(certified, "acl", "add", "root", "*", "*")
    await say(certified, "user", "add", "root", "--new-password-file", "-", given=b"secret\n")
    settings = tmp_path / "root.properties"
    settings.write_text(
        "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\n"
        f'sasl.jaas.config={LOGIN} username="root" password="secret";\n'
        f"ssl.truststore.type=PEM\nssl.truststore.location={tmp_path}/certs/ca.pem\n"
    )
    as_root = "--bootstrap-server", address, "--command-config", str(settings)

    async def run(name: str, *arguments: str) -> str:
        return (await asyncio.to_thread(tool, name, *as_root, *arguments)).decode()

    alice = "--entity-type", "users", "--entity-name", "alice"
    password = "SCRAM-SHA-256=[iterations=4096,password=another]"
    await run("ConfigCommand", "--alter", *alice, "--add-config", password)
    described = await run("ConfigCommand", "--describe", *alice)
    assert "SCRAM-SHA-256=iterations=4096" in described
    # Run them in turn, so that followers get requests too.
    who = "--allow-principal", "User:alice"
    await run("AclCommand", "--add", *who, "--producer", "--topic", "orders")
    await run("AclCommand", "--add", *who, "--consumer", "--topic", "orders", "--group", "jobs")
    listed = await say(certified, "acl", "list")
    assert sorted(listed.decode().splitlines()[2:]) == [
        "p, alice, group:jobs, consume",
        "p, alice, orders, consume",
        "p, alice, orders, create",
        "p, alice, orders, describe",
        "p, alice, orders, produce",
    ]
    # The topic does not exist yet.
    assert list(await write(certified, address, "orders", "alice", "another")) == [0]
    shown = await run("AclCommand", "--list", "--principal", "User:alice")
    assert "operation=WRITE, permissionType=ALLOW" in shown
    await run("AclCommand", "--remove", "--force", *who, "--topic", "orders", "--producer")
    assert b"produce" not in await say(certified, "acl", "list")


async def test_cluster_may_use_only_passwords(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(["n1"], "--client-certificates", "none")
    certified, kafka_address = await secured(cluster, tmp_path)
    password = tmp_path / "password"
    password.touch(0o600)
    password.write_text("secret")
    cluster["n1"].arguments += ["--acl-administrators", "first"]
    cluster["n1"].arguments += ["--acl-administrators-password-file", str(password)]
    cluster.start()
    ca = "--tls-ca", certified.ca
    server = "--server", cluster.addresses
    login = "--user", "root", "--password-file", str(password)

    async def say(*arguments: str, given: bytes | None = None) -> Finished:
        return await run(*arguments, *server, *ca, given=given)

    adding = "user", "add", "root", "--new-password-file", str(password)
    assert "'anonymous' may not administer" in (await say(*adding)).errors
    added = await say(*adding, "--user", "first", "--password-file", str(password))
    assert added.status == 0, added.errors
    assert "'anonymous' may not administer" in (await say("user", "list")).errors
    first = await say("acl", "add", "root", "*", "*", *login)
    assert first.status == 0, first.errors
    produced = await say("produce", *login, given=b"one\n")
    assert produced.status == 0, produced.errors
    offsets = await write(certified, kafka_address, "default", "root", "secret")
    assert list(offsets) == [1]
    # A certificate grants nothing here.
    denied = await certified.say("admin", "acl", "list")
    assert "'anonymous' may not administer" in denied.errors
    password.write_text("another")
    refused = await say("acl", "list", *login)
    assert "unknown user or wrong password" in refused.errors


async def secured(cluster: ProcessCluster, directory: Path) -> tuple[Certified, str]:
    """Prepare a cluster for Kafka clients with passwords; return it and its Kafka address."""
    certified = await Certified.made(cluster, directory / "certs")
    address = cluster.serve_kafka()
    for node in cluster:
        node.arguments += ["--kafka-client-certificates", "optional"]
    return certified, address


async def write(
    certified: Certified, address: str, topic: str, user: str, password: str
) -> Sequence[int]:
    """Write a record with librdkafka; return its offset."""
    settings = {
        "security.protocol": "sasl_ssl",
        "ssl.ca.location": certified.ca,
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": user,
        "sasl.password": password,
    }
    return await asyncio.to_thread(
        confluent_write, address, topic, [b"a record"], "none", **settings
    )


async def say(certified: Certified, *arguments: str, given: bytes | None = None) -> bytes:
    """Run a command with the administrator's certificate; return its output."""
    done = await certified.say("admin", *arguments, given=given)
    assert done.status == 0, done.errors
    return done.output
