"""Denials on real nodes: at every port, for a client of the last release, and after a restore."""

import asyncio
import subprocess
import sys

import pytest
from confluent_kafka import TopicCollection
from confluent_kafka.admin import AclOperation, AdminClient

from distlog.cli.main import main
from distlog.client import SyncClient
from distlog.errors import NotAuthorized
from tests.support.console import Api
from tests.support.process_cluster import ProcessCluster, environment, tls_flags
from tests.support.released import LAST_RELEASE, RELEASES, variables

POLICY = """\
p, admin, *, *
p, CN=alice, topic:*, *
p, alice, pay, deny-consume
p, CN=alice, pay, deny-produce
"""


def check_ports(node, pki):
    """alice may use `default` by her whole subject, and may only describe and administer `pay`."""
    files = str(pki / "alice.pem"), str(pki / "alice.key")
    ca = str(pki / "ca.pem")
    console = Api(node.console_url, verify=ca, cert=files)
    record = {"records": [{"value": "x"}]}
    console.call("POST", "topics/default/records", record)
    assert console.refusal("POST", "topics/pay/records", record) == (403, "NOT_AUTHORIZED")
    assert console.refusal("GET", "topics/pay/records") == (403, "NOT_AUTHORIZED")
    assert console.get("rights?topic=pay")["topic"] == ["describe", "administer", "create"]

    kafka = AdminClient(
        {
            "bootstrap.servers": node.kafka_address,
            "security.protocol": "SSL",
            "ssl.ca.location": ca,
            "ssl.certificate.location": files[0],
            "ssl.key.location": files[1],
        }
    )
    topics = TopicCollection(["default", "pay"])
    found = kafka.describe_topics(topics, include_authorized_operations=True)
    default, pay = (
        set(found[each].result(10).authorized_operations) for each in topics.topic_names
    )
    assert default - pay == {AclOperation.READ, AclOperation.WRITE}

    reading = "consume", "--server", node.address, *tls_flags(pki, "alice"), "--topic"
    assert main([*reading, "default"]) == 0
    assert main([*reading, "pay"]) == 1


def test_denials_hold_everywhere(make_cluster, tmp_path, capsys):
    cluster = make_cluster(["n1", "n2"])
    restored = ProcessCluster(tmp_path / "restored", ["n1"])
    pki = tmp_path / "pki"
    hosts = f"{cluster['n1'].host},{restored['n1'].host}"
    names = "--nodes", "n1,n2", "--clients", "admin,alice", "--hosts", hosts
    assert main(["certs", str(pki), *names]) == 0
    for each in (cluster, restored):
        each.secure(pki, "admin")
        each.serve_console()
        each.serve_kafka()
    cluster.start()
    leader_id = asyncio.run(cluster.leader())
    as_admin = "--server", cluster.addresses, *tls_flags(pki, "admin")

    def released(*arguments, text=None):
        command = [sys.executable, "-m", "distlog", *arguments, *as_admin]
        env = environment() | variables(RELEASES[LAST_RELEASE].source)
        options = {"input": text, "text": True, "check": True, "stdout": subprocess.PIPE}
        return subprocess.run(command, env=env, **options).stdout

    with SyncClient(cluster.addresses, credentials=cluster.credentials) as admin:
        admin.create_topic("pay")
        admin.produce("pay", b"secret")
        released("acl", "add", "--file", "-", text=POLICY)
        assert released("acl", "list") == POLICY
        # A write meets the present rules.  A read meets those that its node has applied.
        assert main(["acl", "add", "admin", "produce", "pay", "--deny", *as_admin]) == 0
        with pytest.raises(NotAuthorized, match="`p, admin, pay, deny-produce` denies it"):
            admin.produce("pay", b"more")
        assert main(["acl", "remove", "admin", "produce", "pay", "--deny", *as_admin]) == 0
    check_ports(next(each for each in cluster if each.node_id != leader_id), pki)

    (tmp_path / "backups").mkdir()
    assert main(["backup", str(tmp_path / "backups"), *as_admin]) == 0
    node = restored["n1"]
    target = "--node-id", "n1", "--data-dir", str(node.data_dir)
    assert main(["restore", str(tmp_path / "backups"), *target]) == 0
    try:
        restored.start()
        asyncio.run(restored.all_ready())
        check_ports(node, pki)
    finally:
        restored.close()
    assert "the ACL rule `p, alice, pay, deny-consume` denies it" in capsys.readouterr().err


def test_policy_file_denies(make_cluster, tmp_path):
    (tmp_path / "policy.csv").write_text(POLICY)
    cluster = make_cluster(["n1"], "--acl-policy", str(tmp_path / "policy.csv"))
    pki = tmp_path / "pki"
    names = "--nodes", "n1", "--clients", "admin,alice", "--hosts", cluster["n1"].host
    assert main(["certs", str(pki), *names]) == 0
    cluster.secure(pki, "admin")
    cluster.serve_console()
    cluster.serve_kafka()
    cluster.start()
    with SyncClient(cluster.addresses, credentials=cluster.credentials) as admin:
        admin.create_topic("pay")
        admin.produce("pay", b"secret")
    check_ports(cluster["n1"], pki)
