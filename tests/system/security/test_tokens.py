"""A real node with TLS and an issuer: bad tokens at each port, commands, and operator output."""

import asyncio
import json
import ssl
import time
from pathlib import Path

import grpc.aio
import pytest
from joserfc.jwk import RSAKey

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.api.login import token_metadata
from distlog.client import Client
from distlog.client.tls import tls_credentials
from distlog.errors import NotAuthenticated
from distlog.server.kafka.wire.error_codes import Code
from tests.support import kafka_server
from tests.support.authorities import Pki
from tests.support.commands import distlog
from tests.support.console import Api
from tests.support.issuer import GROUP, running_issuer
from tests.support.kafka_protocol import Key, fetch_values
from tests.support.process_cluster import NodeProcess, until
from tests.support.tokens import AUDIENCE, ISSUER, KEY, bad_tokens, key_set, signed

ALLOWED = "allowed"
DENIED = "denied"


async def by_grpc(node: NodeProcess, ca: str, token: str) -> str:
    async with grpc.aio.secure_channel(node.address, tls_credentials(ca)) as channel:
        try:
            stub = log_pb2_grpc.LogStub(channel)
            await stub.Consume(log_pb2.ConsumeRequest(), metadata=token_metadata(token))
        except grpc.aio.AioRpcError as error:
            outcomes = {"PERMISSION_DENIED": DENIED, "UNAUTHENTICATED": error.details()}
            return outcomes[error.code().name]
    return ALLOWED


async def by_http(node: NodeProcess, ca: str, token: str) -> str:
    api = Api(f"https://{node.host}:{node.console_port}", verify=ca)
    headers = {"authorization": f"Bearer {token}"}
    response = await asyncio.to_thread(api.send, "GET", "topics/default/records", headers=headers)
    if response.status_code == 401:
        assert "Bearer" in response.headers["www-authenticate"]
        return response.json()["message"]
    return {200: ALLOWED, 403: DENIED}[response.status_code]


async def by_kafka(node: NodeProcess, ca: str, token: str) -> str:
    context = ssl.create_default_context(cafile=ca)
    client = kafka_server.Client(
        *await asyncio.open_connection(node.host, node.kafka_port, ssl=context)
    )
    try:
        await client.call(Key.SASL_HANDSHAKE, 1, {"mechanism": "OAUTHBEARER"})
        message = f"n,,\x01auth=Bearer {token}\x01\x01".encode()
        login = await client.call(Key.SASL_AUTHENTICATE, 2, {"auth_bytes": message})
        if login.error_code:
            assert login.error_code == Code.SASL_AUTHENTICATION_FAILED
            assert await client.is_closed()
            return login.error_message
        fetched = await client.call(Key.FETCH, 12, fetch_values({"default": {0: 0}}))
        outcomes = {0: ALLOWED, Code.TOPIC_AUTHORIZATION_FAILED: DENIED}
        return outcomes[fetched.responses[0].partitions[0].error_code]
    finally:
        client.writer.close()


PORTS = (by_grpc, by_http, by_kafka)


async def until_ports_are_open(node: NodeProcess) -> None:
    async def is_ready() -> bool:
        return "is ready for clients" in node.says()

    await until(is_ready, "the node is ready")


@pytest.fixture
def issuer():
    with running_issuer() as running:
        yield running


def test_each_port_takes_good_tokens_and_refuses_bad_ones(make_cluster, issuer, tmp_path: Path):
    pki = Pki(tmp_path / "pki")
    token_file = tmp_path / "token"
    flags = ["--client-certificates=none", "--kafka-client-certificates=optional"]
    cluster = make_cluster(["n1"], *issuer.flags, *flags, "--acl-administrators=oidc:root")
    node = cluster["n1"]
    paths = pki.node("n1", hosts=[node.host])
    node.arguments += ["--tls-cert", paths.cert, "--tls-key", paths.key, "--tls-ca", pki.ca]
    node.arguments += ["--http-listen", node.http_address, "--http-open", "--log-level=debug"]
    cluster.serve_kafka()
    cluster.serve_console()
    cluster.start()
    token_file.write_text(issuer.token("root"))
    login = ("--server", node.address, "--tls-ca", pki.ca, "--token-file", str(token_file))
    key = issuer.keys[0]
    now_s = int(time.time())
    bad = bad_tokens(key, issuer.url, now_s)

    async def at_each_port(token: str) -> list[str]:
        return await asyncio.gather(*(port(node, pki.ca, token) for port in PORTS))

    async def story() -> None:
        await until_ports_are_open(node)
        assert (await distlog("produce", *login, stdin=b"one\n")).code == 0
        assert await at_each_port(issuer.token("alice")) == [DENIED] * 3
        policy = tmp_path / "policy.csv"
        policy.write_text(f"p, admin, *, *\np, oidc-group:{GROUP}, default, consume\n")
        # The command retries until the node has the new key, however long the fetch takes.
        issuer.rotate()
        token_file.write_text(issuer.token("root"))
        assert (await distlog("acl", "add", "--file", str(policy), *login)).code == 0
        assert await at_each_port(issuer.token("alice")) == [ALLOWED] * 3
        for name in ("admin", "oidc:root", f"oidc-group:{GROUP}", "*"):
            token = signed(key, iss=issuer.url, exp=now_s + 3600, sub=name, groups=["admin"])
            assert await at_each_port(token) == [DENIED] * 3, name
        refusals = await asyncio.gather(*(at_each_port(token) for token, _ in bad.values()))
        for (name, (_, words)), found in zip(bad.items(), refusals, strict=True):
            assert [words in each for each in found] == [True] * 3, (name, found)
        doctor = await distlog("doctor", *login[:-1], "-", stdin=token_file.read_bytes())
        assert b"OIDC" not in doctor.output
        assert "token" not in doctor.error
        session = Api("", verify=pki.ca).session
        metrics = session.get(f"https://{node.http_address}/metrics").text
        assert "distlog_oidc_keys 2.0" in metrics
        assert f'distlog_logins_total{{outcome="refused"}} {3 * len(bad)}.0' in metrics
        await node.terminate()

    asyncio.run(story())
    audit = (node.data_dir / "audit.log").read_text()
    problems = [json.loads(line).get("problem", "") for line in audit.splitlines()]
    assert sum(bool(each) and "could not fetch" not in each for each in problems) == 3 * len(bad)
    assert all(any(words in each for each in problems) for _, words in bad.values())
    # Both the header and the claims of every token begin so.
    assert "eyJ" not in audit + node.says()


def test_withdrawn_key_ends_its_sessions_and_streams(make_cluster, tmp_path: Path):
    stolen = RSAKey.generate_key(auto_kid=True)
    keys = tmp_path / "keys.json"
    keys.write_bytes(key_set(stolen, KEY))
    flags = [f"--oidc-issuer={ISSUER}", f"--oidc-audience={AUDIENCE}", f"--oidc-keys={keys}"]
    cluster = make_cluster(
        ["n1"], *flags, "--insecure-passwords", "--acl-administrators=oidc:alice"
    )
    cluster.serve_console()
    cluster.start()
    node = cluster["n1"]
    expires_s = int(time.time()) + 3600
    forged = signed(stolen, "RS256", exp=expires_s)
    genuine = signed(exp=expires_s)
    thief = Api(f"http://{node.host}:{node.console_port}")
    owner = Api(thief.url)

    async def story() -> None:
        await until_ports_are_open(node)
        async with (
            Client(node.address, token=genuine, insecure_passwords=True) as own_client,
            Client(node.address, token=forged, insecure_passwords=True) as client,
        ):
            await own_client.produce(b"one")
            thief.call("POST", "session", {"token": forged})
            owner.call("POST", "session", {"token": genuine})
            tail = thief.events("topics/default/tail")
            next(tail)
            async with client.consume() as records:
                assert (await anext(records)).value == b"one"
                keys.write_bytes(key_set(KEY))
                with pytest.raises(NotAuthenticated, match="does not publish"):
                    await asyncio.wait_for(anext(records), 30)
            *_, (_, _, error) = tail
            assert error["reason"] == "LOGIN_EXPIRED"
            assert thief.refusal("GET", "topics") == (401, "NOT_AUTHENTICATED")
            assert owner.get("session")["subject"] == "oidc:alice"

    asyncio.run(story())
