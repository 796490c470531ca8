"""Kafka's authorization matrix: every request, by every kind of user, with and without rights.

Like the table for gRPC's calls, this table is independent of the product's code.
"""

import asyncio
import ssl
from pathlib import Path

import pytest
from kio.index import load_request_schema

from distlog.security.policy import Permission
from distlog.server.kafka.table import APIS
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import QuotaEntity
from tests.support.kafka_protocol import Key, kio_versions
from tests.support.kafka_server import Client
from tests.support.secured_server import AUTHORITY, END, NOW
from tests.unit.server.kafka.guarded import PASSWORD, Guarded, run, said
from tests.unit.server.kafka.samples import REFUSALS, codes_in, sample
from tests.unit.server.kafka.secured import write

# Callers with all rights and with none, by certificate and by password; and an anonymous caller.
CALLERS = ("root", "guest", "alice", "bob", "")
ALLOWED = ("root", "alice")
RULES = (Permission("root", "*", "*"), Permission("alice", "*", "*"))
# silent: the response omits what the caller may not see.
TABLE = """
everybody  FindCoordinator ApiVersions DescribeCluster SaslHandshake SaslAuthenticate
everybody  ListPartitionReassignments
everybody  StreamsGroupHeartbeat
silent     ListTransactions ListGroups ListConfigResources
denied     Produce Fetch ListOffsets Metadata InitProducerId OffsetForLeaderEpoch
denied     CreateTopics DeleteTopics CreatePartitions DeleteRecords DescribeLogDirs
denied     DescribeTopicPartitions
denied     DescribeConfigs AlterConfigs IncrementalAlterConfigs DescribeAcls CreateAcls DeleteAcls
denied     DescribeQuorum DescribeUserScramCredentials AlterUserScramCredentials
denied     DescribeClientQuotas AlterClientQuotas AlterPartitionReassignments ElectLeaders
denied     ConsumerGroupHeartbeat ConsumerGroupDescribe
denied     ShareGroupHeartbeat ShareGroupDescribe ShareFetch ShareAcknowledge
denied     DescribeShareGroupOffsets AlterShareGroupOffsets DeleteShareGroupOffsets
denied     JoinGroup SyncGroup Heartbeat LeaveGroup OffsetCommit OffsetFetch OffsetDelete
denied     DescribeGroups DeleteGroups
denied     AddPartitionsToTxn AddOffsetsToTxn TxnOffsetCommit EndTxn
denied     DescribeTransactions DescribeProducers
"""
WORDS = [line.split() for line in TABLE.strip().splitlines()]
OUTCOMES = {name: outcome for outcome, *names in WORDS for name in names}


def test_the_table_has_every_api() -> None:
    assert OUTCOMES.keys() == {api.name for api in APIS.values()}


async def connect(server: Guarded, directory: Path, name: str) -> Client:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(server.ca)
    if name in ("root", "guest"):
        context.load_cert_chain(*write(directory, name, AUTHORITY.client(name, NOW, END)))
    streams = await asyncio.open_connection("127.0.0.1", server.server.port, ssl=context)
    client = Client(*streams, server.server.uuid_of)
    server.server.clients.append(client)
    if name in ("alice", "bob"):
        await client.call(Key.SASL_HANDSHAKE, 1, {"mechanism": "PLAIN"})
        message = f"\0{name}\0{PASSWORD}".encode()
        assert (await said(client, message)).error_code == Code.NONE
    return client


@pytest.mark.parametrize("name", CALLERS)
def test_every_request_follows_table(name: str, tmp_path: Path) -> None:
    async def body(server: Guarded) -> None:
        server.node.add_user("bob", PASSWORD)
        server.node.put_rules(RULES)
        # Everybody may see that there are none.  With one, every request is metered, too.
        await server.node.log.admin.by_leader(ChangeQuota(QuotaEntity("*"), (1e9, 1e9, 1e3)))
        client = await connect(server, tmp_path, name)
        for api in APIS.values():
            if api.key in (Key.SASL_HANDSHAKE, Key.SASL_AUTHENTICATE):
                continue
            version = kio_versions(api)[-1]
            answer = await client.call(
                api.key, version, sample(load_request_schema(api.key, version))
            )
            is_denied = bool(REFUSALS & set(codes_in(answer)))
            where = f"{name} {api.name}: {answer!r}"
            assert is_denied == (OUTCOMES[api.name] == "denied" and name not in ALLOWED), where

    run(body, tmp_path)
