"""Logins by token end with their token or its key, and clients renew them.

The node's wall clock moves only when a test moves it.
"""

import asyncio
import sys
import time
from dataclasses import dataclass
from itertools import count

import confluent_kafka
import pytest
from joserfc.jwk import ECKey

from distlog.cli.admin import whoami
from distlog.cli.common.connecting import print_action
from distlog.client import Client
from distlog.errors import InvalidRequest, NotAuthenticated, NotAuthorized
from distlog.security.authorizer import Authorizer
from distlog.security.logins import Logins
from distlog.security.policy import Permission, RoleMembership
from distlog.security.tokens import Tokens
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate
from distlog.server.grpc.listen import Listener
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import QuotaEntity
from tests.support import kafka_server
from tests.support.commands import parsed
from tests.support.grpc_server import drain_calls
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values, produce_values
from tests.support.one_node import OneNode, StoppedClock, one_node
from tests.support.process_cluster import until
from tests.support.running import run_by
from tests.support.secured_server import RecordedAudit
from tests.support.tokens import KEY, NOW_S, key_set, signed, tokens_of

RULES = (Permission("admin", "*", "*"), Permission("oidc-group:team", "default", "*"))
OTHER_KEY = ECKey.generate_key(auto_kid=True)


def token(lifetime_s: float = 3600, **claims) -> str:
    return signed(**{"exp": NOW_S + lifetime_s, "groups": ["team"], **claims})


@dataclass
class Ports:
    node: OneNode
    clock: StoppedClock
    kafka: kafka_server.Serving
    grpc: Listener
    tokens: Tokens
    # The issuer's keys.
    published: list[ECKey]

    async def publish(self, *keys: ECKey) -> None:
        """Replace the issuer's keys, and let the node fetch them ten minutes later."""
        self.published[:] = keys
        self.clock.now_ms += 600_000
        await self.tokens.keys._begin_fetch()

    async def has_ended_two_streams(self) -> bool:
        return self.grpc.calls.refused["LOGIN_EXPIRED"] >= 2

    def client(self, **login) -> Client:
        return Client(self.node.log.peers.client_address, insecure_passwords=True, **login)


def run(story) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), one_node() as node:
            node.put_rules(RULES)
            clock = StoppedClock(NOW_S * 1000)
            authorizer = Authorizer()
            await follow_policy(node.log.policy, authorizer, is_strict=True)
            settings = {"allows_plaintext_passwords": True, "refusal_delay_s": 0, "clock": clock}
            published = [KEY]
            tokens = tokens_of(clock, lambda: key_set(*published))
            logins = Logins(node.log.users, None, bytes, tokens=tokens, **settings)
            gate = Gate(authorizer, RecordedAudit(), bytes, logins=logins)
            place = {"host": "127.0.0.1", "port": 0, "insecure": False}
            grpc = Listener(node.log, random_bytes=bytes, now=time.monotonic, gate=gate, **place)
            node.log.peers.client_address = f"127.0.0.1:{await grpc.start()}"
            try:
                async with kafka_server.serving(node, gate=gate) as kafka:
                    await story(Ports(node, clock, kafka, grpc, tokens, published))
            finally:
                await grpc.stop(timeout_s=0)
                await drain_calls()

    asyncio.run(main())


async def log_in(client: kafka_server.Client, bearer: str, header: str = "n,,"):
    await client.call(Key.SASL_HANDSHAKE, 1, {"mechanism": "OAUTHBEARER"})
    message = f"{header}\x01host=n1\x01auth=Bearer {bearer}\x01\x01".encode()
    return await client.call(Key.SASL_AUTHENTICATE, 2, {"auth_bytes": message})


# --- Kafka ---------------------------------------------------------------------------------------


@run_by(run)
async def test_kafka_login_ends_with_its_token_unless_it_is_renewed(ports: Ports):
    late, idle, renewing = clients = [await ports.kafka.connect() for _ in range(3)]
    for client in clients:
        assert (await log_in(client, token(60))).session_lifetime.total_seconds() == 60
    assert not (await log_in(renewing, token(), "n,a=alice,")).error_code
    ports.clock.now_ms += 60_000
    late.send(Key.FETCH, 12, fetch_values({"default": {0: 0}}))
    assert await late.is_closed()
    for connection in tuple(ports.kafka.listener._connections.open):
        connection.check_timeouts(asyncio.get_running_loop().time() + 2)
    assert await idle.is_closed()
    assert (await renewing.produce("default", kafka_batch([b"x"]))).error_code == 0


@pytest.mark.parametrize("key_id", ["other", KEY.kid], ids=["new id", "same id"])
@run_by(run)
async def test_kafka_login_ends_only_when_its_own_key_is_withdrawn(ports: Ports, *, key_id):
    new = ECKey.generate_key("P-256", {"kid": key_id})
    client = await ports.kafka.connect()
    await log_in(client, token())
    await ports.publish(new, KEY)
    assert (await client.produce("default", kafka_batch([b"x"]))).error_code == 0
    await ports.publish(new)
    client.send(Key.PRODUCE, 9, produce_values({"default": {0: kafka_batch([b"x"])}}))
    assert await client.is_closed()
    assert ports.node.high_watermark() == 1


@run_by(run)
async def test_kafka_writes_that_began_in_time_are_answered(ports: Ports):
    client = await ports.kafka.connect()
    values = produce_values({"default": {0: kafka_batch([b"x"])}})
    await log_in(client, token(60))
    ports.node.holding = True
    client.send(Key.PRODUCE, 9, values)
    await kafka_server.until(lambda: ports.node.appends.count)
    ports.clock.now_ms += 60_000
    client.send(Key.PRODUCE, 9, values)
    (connection,) = ports.kafka.listener._connections.open
    await kafka_server.until(lambda: connection._rest is not None)
    ports.node.release()
    answer = await client.receive(Key.PRODUCE, 9)
    assert answer.responses[0].partition_responses[0].error_code == 0
    assert await client.is_closed()
    assert ports.node.high_watermark() == 1


@pytest.mark.parametrize(("subject", "header"), [("bob", "n,,"), ("alice", "n,a=admin,")])
@run_by(run)
async def test_kafka_renewal_keeps_the_subject(ports: Ports, *, subject, header):
    client = await ports.kafka.connect()
    await log_in(client, token())
    refusal = await log_in(client, token(sub=subject), header)
    assert refusal.error_code == Code.SASL_AUTHENTICATION_FAILED
    assert await client.is_closed()


@run_by(run)
async def test_fetch_session_loses_the_rights_of_a_lost_group(ports: Ports):
    client = await ports.kafka.connect()
    await log_in(client, token())
    opening = fetch_values({"default": {0: 0}}, session_epoch=0)
    session_id = (await client.call(Key.FETCH, 12, opening)).session_id
    await log_in(client, token(groups=[]))
    await ports.node.append(b"secret")
    following = fetch_values({}, session_id=session_id, session_epoch=1)
    (partition,) = (await client.call(Key.FETCH, 12, following)).responses[0].partitions
    assert partition.error_code == Code.TOPIC_AUTHORIZATION_FAILED
    assert not partition.records


@run_by(run)
async def test_librdkafka_renews_on_its_connection(ports: Ports):
    errors = []
    numbers = count()
    settings = {
        "bootstrap.servers": ports.kafka.address,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "OAUTHBEARER",
        "oauth_cb": lambda _: (token(0.2, jti=str(next(numbers))), time.time() + 3600),
        "error_cb": errors.append,
    }
    producer = confluent_kafka.Producer(settings)
    authentications = ports.kafka.listener.stats.by_api["SaslAuthenticate"].errors

    async def has_renewed() -> bool:
        producer.produce("default", b"x")
        assert await asyncio.to_thread(producer.flush, 30) == 0
        return authentications[0] >= 5

    await until(has_renewed, "librdkafka logs in again")
    assert (errors, set(authentications)) == ([], {0})
    assert ports.node.high_watermark() > 0
    assert not ports.kafka.listener.stats.refusals


# --- gRPC ----------------------------------------------------------------------------------------


def test_streams_outlive_their_token_if_the_file_is_renewed(tmp_path):
    path = tmp_path / "token"

    async def story(ports: Ports) -> None:
        path.write_text(token(0.1) + "\r\n", "utf-16")
        async with ports.client(token_file=path) as client, client.consume() as records:
            reading = asyncio.ensure_future(anext(records))
            await until(ports.has_ended_two_streams, "a stream ends with its token")
            # A program that renews the file empties it first.
            path.write_text("")
            await client.describe_topic("default")
            path.write_text(token())
            await client.produce(b"one")
            assert (await reading).value == b"one"
            ports.clock.now_ms += 3600_000
            with pytest.raises(NotAuthenticated, match="oidc:alice has expired"):
                await client.produce(b"two")
        assert ports.node.high_watermark() == 1

    run(story)


def test_function_is_called_once_for_each_token():
    calls = []

    async def fetch() -> str:
        calls.append(None)
        return token(time.time() - NOW_S + 3600, filler="x" * 11_000)

    async def story(ports: Ports) -> None:
        async with ports.client(token=fetch) as client:
            await asyncio.gather(*(client.produce(b"x") for _ in range(20)))
            with pytest.raises(NotAuthorized, match="'oidc:alice' may not"):
                await client.create_topic("other")
        assert len(calls) == 1
        for function, words in ((lambda: {}["access_token"], "KeyError"), (sys.exit, "SystemExit")):
            async with ports.client(token=function) as client:
                with pytest.raises(NotAuthenticated, match=f"token function failed: {words}"):
                    await client.produce(b"x")

    run(story)


async def write_singly(client):
    await asyncio.gather(client.produce(b"second"), client.describe_topic("default"))


async def write_by_producer(client):
    async with client.producer() as producer:
        await producer.produce(b"second")


async def read_and_write(client):
    async with client.consume() as records:
        assert (await anext(records)).value == b"first"
    await client.produce(b"second")


async def work_and_write(client):
    async with client.queue("default", group="default") as jobs:
        assert (await anext(aiter(jobs))).value == b"first"
    await client.produce(b"second")


@pytest.mark.parametrize("is_young", [False, True], ids=["old", "young"])
@pytest.mark.parametrize("use", [write_singly, write_by_producer, read_and_write, work_and_write])
@run_by(run)
async def test_token_of_a_withdrawn_key_is_replaced(ports: Ports, *, use, is_young):
    calls = []

    def fetch() -> str:
        calls.append(None)
        issued_s = NOW_S + 600 if is_young else NOW_S
        return token(time.time() - NOW_S + 3600, key=ports.published[0], iat=issued_s)

    ports.node.put_rules([Permission("oidc:alice", "*", "*")])
    async with ports.client(token=fetch) as client:
        await client.produce(b"first")
        await ports.publish(OTHER_KEY)
        # The node cannot yet tell whether a young token's key is withdrawn, or new.
        ports.clock.now_ms += 1000
        await ports.tokens.keys.look_up()
        ports.clock.now_ms += 1000
        await use(client)
    assert len(calls) == 2
    assert ports.node.high_watermark() == 2


@pytest.mark.parametrize("has_jobs", [False, True], ids=["consumer", "worker"])
@run_by(run)
async def test_stream_ends_when_its_key_is_withdrawn(ports: Ports, *, has_jobs):
    ports.node.put_rules([Permission("oidc:alice", "*", "*")])
    await ports.node.append(b"first")

    async def read(stream) -> None:
        async with stream:
            async for record in stream:
                assert record.value == b"first"
                await ports.publish(OTHER_KEY)

    async with ports.client(token=token()) as client:
        with pytest.raises(NotAuthenticated, match="does not publish"):
            await read(client.queue("default", group="g") if has_jobs else client.consume())


@run_by(run)
async def test_streams_go_on_with_the_token_of_a_new_key(ports: Ports):
    ports.node.put_rules([Permission("oidc:alice", "*", "*")])
    values = []

    def fetch() -> str:
        return token(time.time() - NOW_S + 3600, key=ports.published[0])

    async with (
        ports.client(token=fetch) as client,
        await client.producer() as producer,
        client.queue("default", group="g") as jobs,
    ):
        await producer.produce(b"first")
        async for job in jobs:
            values.append((job.value, job.attempt))
            if job.value == b"second":
                break
            await ports.publish(OTHER_KEY)
            await until(ports.has_ended_two_streams, "both streams end")
            await producer.produce(b"second")
    assert values == [(b"first", 1), (b"second", 1)]
    assert ports.node.high_watermark() == 2


@run_by(run)
async def test_refused_token_stays_while_its_function_fails(ports: Ports):
    tokens = [token(time.time() - NOW_S + 3600)]
    ports.node.put_rules([Permission("oidc:alice", "*", "*")])
    async with ports.client(token=tokens.pop, timeout_s=5) as client:
        await client.produce(b"first")
        await ports.publish(OTHER_KEY)
        with pytest.raises(NotAuthenticated, match="does not publish"):
            await client.node_status(ports.node.log.peers.client_address)
        # From here on, this node stands for the others, which still accept the token.
        await ports.publish(KEY)
        assert await client.produce(b"second") == 1


@run_by(run)
async def test_quota_usage_raises_a_refusal(ports: Ports):
    async with ports.client(token=lambda: token(time.time() - NOW_S + 3600, aud="other")) as client:
        with pytest.raises(NotAuthenticated, match="audience"):
            await client.quota_usage()


@pytest.mark.parametrize("use", [write_by_producer, read_and_write])
@run_by(run)
async def test_refusal_of_the_replacement_is_final(ports: Ports, *, use):
    wrong = token(time.time() - NOW_S + 3600, aud="account")
    calls = []

    def fetch() -> str:
        calls.append(None)
        return wrong

    async with ports.client(token=fetch) as client:
        for _ in range(3):
            with pytest.raises(NotAuthenticated, match=r"authentication failed: .*audience"):
                await use(client)
    assert len(calls) == 2


@pytest.mark.parametrize("use", [write_by_producer, read_and_write, work_and_write])
@run_by(run)
async def test_function_may_cache_its_token_until_the_expiry(ports: Ports, *, use):
    ports.node.put_rules([Permission("oidc:alice", "*", "*")])
    await ports.node.append(b"first")
    expires_s = int(time.time())
    ports.clock.now_ms = 1000 * expires_s
    cached = [signed(exp=expires_s)] * 3
    async with ports.client(
        token=lambda: cached.pop() if cached else signed(exp=expires_s + 3600)
    ) as client:
        await use(client)
    assert ports.node.high_watermark() == 2


@run_by(run)
async def test_refusal_of_a_long_expired_token_is_final(ports: Ports):
    ports.clock.now_ms = int(1000 * time.time())
    async with ports.client(token=lambda: signed(exp=int(time.time()) - 60)) as client:
        with pytest.raises(NotAuthenticated, match=r"authentication failed: .*has expired"):
            await client.produce(b"x")


@run_by(run)
async def test_denial_names_the_groups_of_the_token(ports: Ports):
    for groups, words in ((["/team"], "groups 'oidc-group:/team'$"), ([], "has no groups")):
        async with ports.client(token=token(groups=groups)) as client:
            with pytest.raises(NotAuthorized, match=words):
                await client.produce(b"x")
    async with ports.client() as client:
        with pytest.raises(NotAuthorized, match=r"audit log\)$"):
            await client.produce(b"x")


def test_whoami_shows_what_concerns_the_caller(tmp_path, capsys):
    path = tmp_path / "token"
    path.write_text(token(groups=["team", "other"]))

    async def story(ports: Ports) -> None:
        roles = RoleMembership("oidc:alice", "readers"), Permission("readers", "a*", "consume")
        ports.node.put_rules((*RULES, *roles))
        for entity, rate in (("*", ""), 1024), (("oidc:alice", "app"), 2048), (("bob", "b"), 1):
            command = ChangeQuota(QuotaEntity(*entity), (rate, None, None))
            await ports.node.log.admin.by_leader(command)
        flags = "--server", ports.node.log.peers.client_address, "--insecure-passwords"
        await print_action(parsed(whoami, None, *flags, "--token-file", str(path)), whoami.describe)
        assert [" ".join(each.split()) for each in capsys.readouterr().out.splitlines()] == [
            "subject oidc:alice",
            "login token, until 2023-11-14T23:13:20.000Z",
            "groups oidc-group:other",
            "oidc-group:team",
            "rules g, oidc:alice, readers",
            "p, readers, a*, consume",
            "p, oidc-group:team, default, *",
            "quotas SUBJECT CLIENT ID WRITES READS TIME",
            "oidc:alice - 1.0 KiB/s - -",
            "oidc:alice app 2.0 KiB/s - -",
        ]
        async with ports.client() as client:
            nobody = await client.whoami()
            assert (nobody.subject, nobody.login, nobody.rules) == ("", "none", ())
            ports.node.put_rules(())
            assert (await client.whoami()).needs_no_rule
        async with ports.client(token=token()) as client:
            assert not (await client.whoami()).needs_no_rule
        async with ports.client(token=token(aud="account")) as client:
            with pytest.raises(NotAuthenticated, match="aud 'account'; groups 'team'"):
                await client.whoami()

    run(story)


@pytest.mark.parametrize(
    ("login", "words"),
    [
        ({"token": "a.b.c", "insecure_passwords": False}, "not encrypted"),
        ({"token": "a.b.c", "user": "ann", "password": "x"}, "exclude each other"),
        ({"token": '{"access_token": "a.b.c"}'}, "take only the text"),
        ({"token": "a.b." + "c" * 17_000}, "larger than"),
        ({"token_file": "/no/such/file"}, "No such file"),
        ({"token_file": "eyJa.b.c"}, "give the path"),
    ],
)
def test_client_refuses_a_bad_login_without_quoting_it(login, words):
    with pytest.raises(InvalidRequest, match=words) as refused:
        Client("127.0.0.1:1", **{"insecure_passwords": True, **login})
    assert "a.b." not in str(refused.value)
