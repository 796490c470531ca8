"""Passwords: stored credentials and logins."""

import base64
from typing import Any

import pytest

from distlog.errors import InvalidRequest, NoLeader, NotAuthenticated, Overloaded, UserNotFound
from distlog.security import logins as logins_module
from distlog.security.logins import Logins
from distlog.security.passwords import (
    Credential,
    Mechanism,
    credential_of,
    is_password_of,
    salted,
)
from distlog.security.scram import BadMessage, ClientFirst, ServerExchange
from distlog.security.users import StoredUser
from tests.support.one_node import OneNode, on_node
from tests.support.running import run_by
from tests.support.users import user_with
from tests.unit.security.fake_worker import Worker

SHA_256, SHA_512 = Mechanism


# --- SCRAM ---


def test_the_example_of_rfc_7677() -> None:
    salt = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
    credential = credential_of(SHA_256, 4096, salt, salted("pencil", SHA_256, salt, 4096))
    first = ClientFirst.read(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO")
    exchange = ServerExchange(first, credential, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0")
    nonce = b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    assert exchange.challenge == nonce + b",s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
    last = b"c=biws," + nonce + b",p="
    proof = b"dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    assert exchange.finish(last + proof) == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    with pytest.raises(NotAuthenticated, match="unknown user or wrong password"):
        exchange.finish(last + b"A" + proof[1:])


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"n,,",
        b"n,,n=a",
        b"p=tls-unique,,n=a,r=x",
        b"n,a=b,n=a,r=x",
        b"n,,m=x,n=a,r=x",
        b"n,,n=a=b,r=x",
        b"n,,n=a,r=" + b"x" * 257,
        b"\xff\xff",
    ],
)
def test_invalid_first_message_is_refused(message: bytes) -> None:
    with pytest.raises(BadMessage):
        ClientFirst.read(message)


@pytest.mark.parametrize("proof", ["ä", "AAAAä", "A", "", "AAAA"])
def test_malformed_proof_is_a_bad_message(proof: str) -> None:
    credential = user_with("a", "password").credentials[0]
    exchange = ServerExchange(ClientFirst.read(b"n,,n=a,r=x"), credential, "y")
    with pytest.raises(BadMessage, match="proof"):
        exchange.finish(f"c=biws,r=xy,p={proof}".encode())


def test_names_may_have_commas_and_equal_signs() -> None:
    assert ClientFirst.read(b"n,a=a=2Cb=3D,n=a=2Cb=3D,r=x").user == "a,b="


@pytest.mark.parametrize(
    "last", [b"", b"c=biws,r=other,p=eA==", b"c=biws,r=xy,p=!", b"c=biws,r=xy"]
)
def test_invalid_final_message_is_refused(last: bytes) -> None:
    exchange = ServerExchange(
        ClientFirst.read(b"n,,n=a,r=x"), user_with("a", "p").credentials[0], "y"
    )
    with pytest.raises(BadMessage):
        exchange.finish(last)


def test_nonce_may_be_repeated_but_not_replaced() -> None:
    """Debian 12's librdkafka, which kcat uses, repeats its nonce."""
    salt = b"saltsalt"
    secret = salted("pencil", SHA_512, salt, 4096)
    credential = credential_of(SHA_512, 4096, salt, secret)
    exchange = ServerExchange(ClientFirst.read(b"n,,n=a,r=client"), credential, "server")
    for nonce, is_accepted in ((b"clientclientserver", True), (b"othersclientserver", False)):
        unsigned = b"c=biws,r=" + nonce
        key = SHA_512.sign(secret, b"Client Key")
        signed = b",".join((b"n=a,r=client", exchange.challenge, unsigned))
        signature = SHA_512.sign(SHA_512.hash(key), signed)
        proof = base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True)))
        if is_accepted:
            assert exchange.finish(unsigned + b",p=" + proof).startswith(b"v=")
        else:
            with pytest.raises(BadMessage, match="does not belong to the first one"):
                exchange.finish(unsigned + b",p=" + proof)


# --- Plain passwords, as in PLAIN and gRPC --------------------------------------------------------


@run_by(on_node)
async def test_local_user_shadows_cluster_user(node: OneNode) -> None:
    users = node.log.users
    local = user_with("root", "local")
    logins = Logins(users, Worker(), bytes, local_users=[local])  # type: ignore[arg-type]
    assert logins.is_used
    node.add_user("root", "stored")
    node.read_index.refuse(NoLeader(problem="none", retry_delay_s=1.0))
    assert logins.is_current(await logins.check("root", "local"))
    with pytest.raises(NotAuthenticated):
        await logins.check("root", "stored")


def made(node: OneNode) -> tuple[Logins, Any, Any]:
    users = node.log.users
    worker = Worker()
    node.add_user("alice", "a pässword")
    return Logins(users, worker, lambda size: bytes(size)), users, worker  # type: ignore[arg-type]


@run_by(on_node)
async def test_password_is_cached_until_user_changes(node: OneNode) -> None:
    logins, users, worker = made(node)
    alice = await logins.check("alice", "a pässword")
    assert await logins.check("alice", "a pässword") is alice
    assert worker.count == 1
    with pytest.raises(NotAuthenticated):
        await logins.check("alice", "a password")
    assert worker.count == 2
    assert logins.is_current(alice)
    await users.set(user_with("alice", "another"))
    assert not logins.is_current(alice)
    with pytest.raises(NotAuthenticated):
        await logins.check("alice", "a pässword")
    await logins.check("alice", "another")
    await users.remove("alice")
    with pytest.raises(NotAuthenticated):
        await logins.check("alice", "another")


@run_by(on_node)
async def test_latest_password_counts(node: OneNode) -> None:
    logins, users, _ = made(node)
    await users.set(StoredUser("alice", user_with("alice", "newer").credentials[:1]))
    await logins.check("alice", "newer")
    with pytest.raises(NotAuthenticated):
        await logins.check("alice", "a pässword")


@run_by(on_node)
async def test_isolated_node_uses_known_users(node: OneNode) -> None:
    logins, _, _ = made(node)
    node.read_index.refuse(NoLeader("an election is under way", 0.2))
    await logins.check("alice", "a pässword")
    with pytest.raises(NoLeader):
        await logins.check("bob", "a pässword")


@run_by(on_node)
async def test_pending_password_checks_are_limited(
    node: OneNode, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    logins, _, _ = made(node)
    monkeypatch.setattr(logins_module, "WAITING_COUNT_MAX", 0)
    with pytest.raises(Overloaded):
        await logins.check("alice", "a pässword")


# --- Users ---


@run_by(on_node)
async def test_credentials_change_per_mechanism(node: OneNode) -> None:
    users = node.log.users
    await users.set(StoredUser("alice", user_with("alice", "one").credentials[:1]))
    await users.set(StoredUser("alice", user_with("alice", "two").credentials[1:]))
    alice = users.find("alice")
    assert alice is not None
    passwords = [
        next(each for each in ("one", "two") if is_password_of(each, credential))
        for credential in alice.credentials
    ]
    assert passwords == ["one", "two"]
    await users.remove("alice", (SHA_256,))
    with pytest.raises(UserNotFound):
        await users.remove("alice", (SHA_256,))
    await users.remove("alice", (SHA_512,))
    assert users.all() == []


GOOD = user_with("a", "p").credentials[0]


@pytest.mark.parametrize(
    "user",
    [
        StoredUser("*", (GOOD,)),
        StoredUser("", (GOOD,)),
        StoredUser("a\nb", (GOOD,)),
        StoredUser("a", ()),
        StoredUser("a", (GOOD, GOOD)),
        StoredUser("a", (Credential(SHA_256, 4095, GOOD.salt, GOOD.stored_key, GOOD.server_key),)),
        StoredUser("a", (Credential(SHA_256, 16385, GOOD.salt, GOOD.stored_key, GOOD.server_key),)),
        StoredUser("a", (Credential(SHA_256, 4096, bytes(257), GOOD.stored_key, GOOD.server_key),)),
        StoredUser("a", (Credential(SHA_512, 4096, GOOD.salt, GOOD.stored_key, GOOD.server_key),)),
    ],
)
@run_by(on_node)
async def test_invalid_user_is_refused(node: OneNode, *, user: StoredUser) -> None:
    with pytest.raises(InvalidRequest):
        await node.log.users.set(user)
