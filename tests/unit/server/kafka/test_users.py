"""Managing users with Kafka's requests."""

from typing import Any

import pytest

from distlog.base.levels import HIGHEST_LEVEL
from distlog.errors import NotLeader
from distlog.security.passwords import Mechanism, is_password_of, salted
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.kinds import access
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import Client, Serving, serve
from tests.support.running import run_by
from tests.support.users import ITERATIONS, SALT

SHA_256, SHA_512 = Mechanism


def upsertion(name: str, mechanism: int, **values: Any) -> dict[str, Any]:
    known = mechanism if mechanism in tuple(Mechanism) else SHA_256
    return {
        "name": name,
        "mechanism": mechanism,
        "iterations": ITERATIONS,
        "salt": SALT,
        "salted_password": salted("secret", Mechanism(known), SALT, ITERATIONS),
        **values,
    }


def deletion(name: str, mechanism: int) -> dict[str, Any]:
    return {"name": name, "mechanism": mechanism}


async def altered(client: Client, *changes: dict[str, Any]) -> dict[str, int]:
    values = {
        "deletions": [each for each in changes if "salt" not in each],
        "upsertions": [each for each in changes if "salt" in each],
    }
    answer = await client.call(Key.ALTER_USER_SCRAM_CREDENTIALS, 0, values)
    return {each.user: each.error_code for each in answer.results}


async def described(client: Client, *names: str) -> dict[str, Any]:
    values = {"users": [{"name": name} for name in names] or None}
    answer = await client.call(Key.DESCRIBE_USER_SCRAM_CREDENTIALS, 0, values)
    assert answer.error_code == Code.NONE
    return {
        each.user: [info.mechanism for info in each.credential_infos] or each.error_code
        for each in answer.results
    }


@run_by(serve)
async def test_passwords_are_managed_per_mechanism(server: Serving) -> None:
    client = await server.connect()
    changes = upsertion("alice", SHA_512), upsertion("alice", SHA_256), upsertion("bob", 1)
    assert await altered(client, *changes) == {"alice": 0, "bob": 0}
    assert await described(client) == {"alice": [1, 2], "bob": [1]}
    alice = server.node.log.users.find("alice")
    assert alice is not None
    assert all(is_password_of("secret", each) for each in alice.credentials)
    # One request deletes one credential and adds the other.
    assert await altered(client, deletion("bob", 1), upsertion("bob", 2)) == {"bob": 0}
    assert await altered(client, deletion("alice", 1), deletion("alice", 2)) == {"alice": 0}
    assert await described(client) == {"bob": [2]}
    assert await described(client, "alice", "bob") == {
        "alice": Code.RESOURCE_NOT_FOUND,
        "bob": [2],
    }


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ([deletion("bob", 1)], Code.RESOURCE_NOT_FOUND),
        ([upsertion("bob", 1, iterations=100)], Code.UNACCEPTABLE_CREDENTIAL),
        ([upsertion("bob", 1, iterations=1 << 30)], Code.UNACCEPTABLE_CREDENTIAL),
        ([upsertion("bob", 1, salt=bytes(257))], Code.UNACCEPTABLE_CREDENTIAL),
        ([upsertion("a\nb", 1)], Code.UNACCEPTABLE_CREDENTIAL),
        ([upsertion("", 1)], Code.UNACCEPTABLE_CREDENTIAL),
        ([upsertion("bob", 9)], Code.UNSUPPORTED_SASL_MECHANISM),
        ([upsertion("bob", 1), upsertion("bob", 1)], Code.DUPLICATE_RESOURCE),
    ],
)
@run_by(serve)
async def test_invalid_changes_are_refused(
    server: Serving, *, changes: list[dict[str, Any]], code: Code
) -> None:
    client = await server.connect()
    (found,) = (await altered(client, *changes)).values()
    assert found == code
    assert server.node.log.users.all() == []


@run_by(serve)
async def test_follower_redirects_to_leader(server: Serving) -> None:
    # A follower answers so if the leader is too old for delegated changes.
    server.node.calls["admin.by_leader"].refuse(NotLeader("n2", "127.0.0.1:1"))
    client = await server.connect()
    assert await altered(client, upsertion("bob", 1)) == {"bob": Code.NOT_CONTROLLER}


@run_by(serve)
async def test_refused_deletion_sets_no_password(server: Serving) -> None:
    client = await server.connect()
    both = upsertion("alice", SHA_256), deletion("alice", SHA_512)
    assert await altered(client, *both) == {"alice": Code.RESOURCE_NOT_FOUND}
    assert await described(client) == {}


@run_by(serve)
async def test_changed_password_removes_the_other(server: Serving) -> None:
    client = await server.connect()
    for salt in (b"the first salt", b"the second salt"):
        await altered(client, upsertion("alice", SHA_256, salt=salt))
        assert await described(client) == {"alice": [1]}
        # Kafka's tools set both with two requests.  A repeated request changes nothing.
        for mechanism in (SHA_512, SHA_512, SHA_256):
            await altered(client, upsertion("alice", mechanism, salt=salt))
            assert sorted((await described(client))["alice"]) == [1, 2]
    assert await altered(client, upsertion("alice", 2), deletion("alice", 1)) == {"alice": 0}
    assert await described(client) == {"alice": [2]}


@run_by(serve)
async def test_other_password_stays_below_its_level(server: Serving, *, monkeypatch, caplog):
    monkeypatch.setattr(access, "PASSWORD_CHANGE_LEVEL", HIGHEST_LEVEL + 1)
    client = await server.connect()
    await altered(client, upsertion("alice", SHA_256))
    await altered(client, upsertion("alice", SHA_512))
    assert caplog.messages == []
    await altered(client, upsertion("alice", SHA_512, salt=b"another salt"))
    assert await described(client) == {"alice": [1, 2]}
    (warning,) = caplog.messages
    assert "old password still works for the other SCRAM mechanism" in warning
