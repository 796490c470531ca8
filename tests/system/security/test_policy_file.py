"""Policy files on real nodes: a node without the file, a restore, and a change in place."""

import asyncio
import signal
import ssl
from urllib.request import urlopen

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import AdminClient

from distlog.cli.main import main
from tests.support.console import Api
from tests.support.process_cluster import ProcessCluster, tls_flags, until

ALLOWING = "p, admin, *, *\np, alice, topic:*, consume\n"
DENYING = "p, alice, pay, deny-consume\n"
MISSING = "does not have the policy file"


class Operator:
    """Makes the certificates and the policy file, and runs commands."""

    def __init__(self, directory, capsys, *clusters):
        self._capsys = capsys
        self.pki = directory / "pki"
        self.policy = directory / "policy.csv"
        self.policy.write_text(ALLOWING + DENYING)
        hosts = ",".join(cluster["n1"].host for cluster in clusters)
        names = "--nodes", "n1,n2", "--clients", "admin,alice", "--hosts", hosts
        assert main(["certs", str(self.pki), *names]) == 0
        for cluster in clusters:
            cluster.secure(self.pki, "admin")
            cluster.serve_console()
            cluster.serve_kafka()

    def run(self, name, node, *arguments):
        """Return the exit code and the output of a command."""
        self._capsys.readouterr()
        code = main([*arguments, "--server", node.address, *tls_flags(self.pki, name)])
        return code, "".join(self._capsys.readouterr())

    def fill(self, node):
        """Create the topic `pay`, with one record."""
        records = self.pki / "records.txt"
        records.write_text("secret\n")
        assert self.run("admin", node, "topic", "create", "pay")[0] == 0
        assert self.run("admin", node, "produce", "--topic", "pay", str(records))[0] == 0

    def kafka(self, name, node):
        return AdminClient(
            {
                "bootstrap.servers": node.kafka_address,
                "security.protocol": "SSL",
                "ssl.ca.location": str(self.pki / "ca.pem"),
                "ssl.certificate.location": str(self.pki / f"{name}.pem"),
                "ssl.key.location": str(self.pki / f"{name}.key"),
            }
        )

    def check_other_ports(self, node):
        """alice gets nothing of `pay` by HTTP, by Kafka's protocol, or from the metrics."""
        files = str(self.pki / "alice.pem"), str(self.pki / "alice.key")
        ca = str(self.pki / "ca.pem")
        console = Api(node.console_url, verify=ca, cert=files)
        assert console.refusal("GET", "topics/pay/records") == (403, "NOT_AUTHORIZED")
        assert console.get("rights?topic=pay")["topic"] == []

        kafka = self.kafka("alice", node)
        with pytest.raises(KafkaException) as refused:
            kafka.describe_topics(TopicCollection(["pay"]))["pay"].result(10)
        assert refused.value.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED

        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(*files)
        with urlopen(f"https://{node.http_address}/metrics", timeout=10, context=context) as page:
            assert b'"pay"' not in page.read()


def wait_for_log(node, text):
    async def is_logged():
        return text in node.says()

    asyncio.run(until(is_logged, f"the node logs {text!r}"))


def test_node_without_the_file_admits_only_administrators(make_cluster, tmp_path, capsys):
    cluster = make_cluster(["n1", "n2"])
    restored = ProcessCluster(tmp_path / "restored", ["n1"])
    operator = Operator(tmp_path, capsys, cluster, restored)
    cluster["n1"].arguments += ["--acl-policy", str(operator.policy)]
    cluster.start()
    wait_for_log(cluster["n2"], "has neither a file nor ACL rules")
    code, output = operator.run("admin", cluster["n1"], "doctor")
    assert code != 0
    assert "n2 admits only its administrators" in output

    asyncio.run(cluster.terminate("n2"))
    cluster["n2"].arguments += ["--acl-policy", str(operator.policy)]
    cluster.start("n2")
    asyncio.run(cluster.all_ready())
    operator.fill(cluster["n1"])
    (tmp_path / "backups").mkdir()
    assert operator.run("admin", cluster["n1"], "backup", str(tmp_path / "backups"))[0] == 0

    node = restored["n1"]
    target = "--node-id", "n1", "--data-dir", str(node.data_dir)
    assert main(["restore", str(tmp_path / "backups"), *target]) == 0
    node.arguments += ["--acl-administrators", "admin", "--http-listen", node.http_address]
    try:
        restored.start()
        asyncio.run(restored.all_ready())
        operator.check_other_ports(node)
        assert MISSING in operator.run("alice", node, "consume", "--topic", "pay")[1]
        assert MISSING in operator.run("alice", node, "acl", "remove", "--open")[1]
        assert "this node does not have it" in operator.run("admin", node, "acl", "list")[1]
        assert "n1 admits only its administrators" in operator.run("admin", node, "doctor")[1]
        assert operator.run("admin", node, "acl", "remove", "--open")[0] == 0
        assert "secret" in operator.run("alice", node, "consume", "--topic", "pay")[1]
    finally:
        restored.close()


def test_denial_that_vanishes_in_place_stays_until_sighup(make_cluster, tmp_path, capsys):
    cluster = make_cluster(["n1"])
    operator = Operator(tmp_path, capsys, cluster)
    node = cluster["n1"]
    node.arguments += ["--acl-policy", str(operator.policy)]
    cluster.start()
    asyncio.run(cluster.all_ready())
    operator.fill(node)
    operator.policy.write_text(ALLOWING)
    wait_for_log(node, "denials have vanished")
    assert "deny-consume` denies it" in operator.run("alice", node, "consume", "--topic", "pay")[1]
    assert "n1 still applies 1 row of denials" in operator.run("admin", node, "doctor")[1]

    node.signal(signal.SIGHUP)
    wait_for_log(node, "the policy file was reloaded")
    assert "secret" in operator.run("alice", node, "consume", "--topic", "pay")[1]
    assert "still applies" not in operator.run("admin", node, "doctor")[1]
