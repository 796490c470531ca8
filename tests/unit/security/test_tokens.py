"""Claims, keys and rules of tokens.

The table of bad tokens runs at real ports, in tests/system/security/test_tokens.py.
"""

import asyncio
import json
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from joserfc.jwk import ECKey, OctKey, OKPKey, RSAKey

from distlog.base.runtime import SystemClock
from distlog.errors import ConfigurationInvalid, NotAuthenticated, TokenKeyMissing
from distlog.node.config import load
from distlog.node.security_setup import local_administrators
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import PolicyEnforcer
from distlog.security.files import DiskFileReader
from distlog.security.issuer_keys import (
    LOOKUP_PAUSE_S,
    REFRESH_S,
    RETRY_S,
    WITHDRAWAL_DELAY_S,
    file_source,
    parse_keys,
    url_source,
)
from distlog.security.policy import Action, Permission, Policy, RoleMembership
from tests.support.issuer import running_issuer
from tests.support.running import run_by
from tests.support.tokens import KEY, NOW_S, key_set, signed, tokens_of
from tests.support.virtual_loop import VirtualClock, VirtualLoop


def on_virtual_time(story) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(story(VirtualClock(runner.get_loop())))


async def pass_time(seconds: float) -> None:
    await asyncio.get_running_loop().pass_time(seconds)


class Published:
    """The keys of an issuer; None while it is down."""

    def __init__(self, *keys) -> None:
        self.keys = keys
        self.fetch_count = 0

    def __call__(self) -> bytes:
        self.fetch_count += 1
        if self.keys is None:
            raise ValueError("it is down")
        return key_set(*self.keys)


@pytest.mark.parametrize(
    ("claim", "claims", "groups"),
    [
        ("groups", {}, []),
        ("groups", {"groups": "one"}, ["one"]),
        ("groups", {"groups": ["/a b", 7, "", "x\n", None, True]}, ["/a b", "7"]),
        ("kubernetes.io.namespace", {"kubernetes.io": {"namespace": "shop"}}, ["shop"]),
        ("access.a.b.roles", {"access": {"a": {}, "a.b": {"roles": ["c"]}}}, ["c"]),
        ("scope", {"scope": "log/read log/write"}, ["log/read", "log/write"]),
        ("roles", {"roles": {"reader": {"1": "shop"}, "admin": False}}, ["reader"]),
        ("realm_access.roles", {"realm_access": {"roles": ["a"]}, "groups": ["b"]}, ["a"]),
        ("https://a.example/roles", {"https://a.example/roles": ["a"]}, ["a"]),
    ],
)
@run_by(on_virtual_time)
async def test_claims_name_the_subject_and_its_groups(clock, *, claim, claims, groups):
    tokens = tokens_of(clock, subject_claim="email", groups_claim=claim)
    user = await tokens.check(signed(email="a@b", aud=["mail", "distlog"], **claims))
    assert (user.name, user.expires_ms) == ("oidc:a@b", (NOW_S + 3600) * 1000)
    assert user.groups == {f"oidc-group:{each}" for each in groups}


@run_by(on_virtual_time)
async def test_unverified_email_names_nobody(clock):
    tokens = tokens_of(clock, subject_claim="email")
    for mark in (True, "true"):
        assert (await tokens.check(signed(email="a@b", email_verified=mark))).name == "oidc:a@b"
    for mark in (False, "false"):
        token = signed(email="a@b", email_verified=mark)
        with pytest.raises(NotAuthenticated, match="email is not verified"):
            await tokens.check(token)
        assert (await tokens_of(clock).check(token)).name == "oidc:alice"


@run_by(on_virtual_time)
async def test_only_the_named_claim_is_the_audience(clock):
    token = signed(aud=None, client_id="distlog", scope="mail distlog", sub=17)
    with pytest.raises(NotAuthenticated, match="see --oidc-audience-claim"):
        await tokens_of(clock).check(token)
    for claim in ("client_id", "scope"):
        tokens = tokens_of(clock, audience_claim=claim)
        assert (await tokens.check(token)).name == "oidc:17"
        with pytest.raises(NotAuthenticated, match="does not include --oidc-audience"):
            await tokens.check(signed(client_id="other", scope="distlog2"))


@run_by(on_virtual_time)
async def test_id_token_logs_in_but_no_logout_token(clock):
    tokens = tokens_of(clock)
    await tokens.check(signed(typ="ID", nonce="n", at_hash="h", azp="distlog", events=["a"]))
    _, claims = tokens.read(signed())
    with pytest.raises(NotAuthenticated, match="reports a logout"):
        tokens.holder({"typ": "application/Logout+JWT"}, claims, "")


@run_by(on_virtual_time)
async def test_refusal_quotes_only_signed_claims(clock):
    async def refusal(token: str) -> str:
        with pytest.raises(NotAuthenticated) as refused:
            await tokens.check(token)
        assert not any(part in refused.value.problem for part in token.split("."))
        return refused.value.problem

    issuer = Published(KEY)
    tokens = tokens_of(clock, issuer)
    await tokens.check(signed())
    claims = {"iss": "https://b", "aud": "account", "groups": ["/ops", "a\n"]}
    found = "It has iss 'https://b'; aud 'account'; groups '/ops', 'a\\n'"
    assert (await refusal(signed(**claims))).endswith(found)
    assert (await refusal(signed(exp=NOW_S))).endswith("aud 'distlog'; no groups")
    many = await refusal(signed(aud="a" * 5000, groups=[f"g{each}" for each in range(500)]))
    assert len(many) < 400
    assert many.endswith(" more")
    for forger in (ECKey.generate_key("P-256", {"kid": KEY.kid}), ECKey.generate_key()):
        assert "It has" not in await refusal(signed(forger, **claims))
    assert issuer.fetch_count == 1


@pytest.mark.filterwarnings("ignore:EdDSA")
def test_each_kind_of_key_verifies():
    rsa = RSAKey.generate_key()
    edwards = OKPKey.generate_key()

    async def story(clock) -> None:
        tokens = tokens_of(clock, Published(rsa, edwards, KEY))
        without_id = ECKey.import_key(KEY.as_pem(private=True))
        for pair in ((rsa, "RS256"), (rsa, "PS512"), (edwards, "EdDSA"), (without_id, "ES256")):
            assert (await tokens.check(signed(*pair))).name == "oidc:alice"

    on_virtual_time(story)


@run_by(on_virtual_time)
async def test_cached_token_expires(clock):
    tokens = tokens_of(clock)
    token = signed(exp=NOW_S + 10)
    assert await tokens.check(token) is tokens.remembered(token)
    await pass_time(10)
    with pytest.raises(NotAuthenticated, match="has expired"):
        await tokens.check(token)


@run_by(on_virtual_time)
async def test_new_key_works_at_once_and_withdrawn_key_stops(clock):
    issuer = Published(KEY)
    new = ECKey.generate_key(auto_kid=True)
    old_token = signed()
    tokens = tokens_of(clock, issuer)
    watching = asyncio.create_task(tokens.keys.watch())
    await pass_time(1)
    issuer.keys = (KEY, new)
    await asyncio.gather(tokens.check(old_token), *(tokens.check(signed(new)) for _ in "abc"))
    await tokens.check(old_token)
    assert issuer.fetch_count == 2
    issuer.keys = (new,)
    await pass_time(REFRESH_S + 2)
    with pytest.raises(NotAuthenticated, match="does not publish"):
        await tokens.check(old_token)
    watching.cancel()


@pytest.mark.parametrize("members", [{"kid": "main"}, {}], ids=["same id", "no id"])
@run_by(on_virtual_time)
async def test_new_key_without_a_new_id_works_at_once(clock, *, members):
    old, new = (ECKey.generate_key("P-256", members) for _ in "ab")
    old_token = signed(old)
    new_token = signed(new)
    issuer = Published(old)
    tokens = tokens_of(clock, issuer)
    await tokens.check(old_token)
    await pass_time(LOOKUP_PAUSE_S)
    issuer.keys = (new,)
    await asyncio.gather(*(tokens.check(new_token) for _ in "abc"))
    for _ in range(3):
        with pytest.raises(NotAuthenticated, match="signature fits no key"):
            await tokens.check(old_token)
    assert issuer.fetch_count == 2


@run_by(on_virtual_time)
async def test_slow_issuer_gets_no_new_key_refused(clock):
    new = ECKey.generate_key("P-256", {"kid": KEY.kid})
    tokens = tokens_of(clock)
    await tokens.check(signed())
    await pass_time(LOOKUP_PAUSE_S)
    answer = asyncio.get_running_loop().create_future()
    tokens.keys._worker = SimpleNamespace(submit=lambda _: answer)
    with pytest.raises(TokenKeyMissing):
        await tokens.check(signed(new))
    answer.set_result(key_set(new))
    assert (await tokens.check(signed(new))).name == "oidc:alice"


@run_by(on_virtual_time)
async def test_wrong_signature_delays_no_key_with_a_new_id(clock):
    issuer = Published(KEY)
    tokens = tokens_of(clock, issuer)
    await tokens.check(signed())
    await pass_time(LOOKUP_PAUSE_S)
    with pytest.raises(NotAuthenticated):
        await tokens.check(signed(ECKey.generate_key("P-256", {"kid": KEY.kid})))
    new = ECKey.generate_key(auto_kid=True)
    issuer.keys = (KEY, new)
    assert (await tokens.check(signed(new))).name == "oidc:alice"


@run_by(on_virtual_time)
async def test_forged_key_ids_cause_one_fetch_a_minute_and_refuse_no_new_key(clock):
    issuer = Published(KEY)
    new = ECKey.generate_key(auto_kid=True)
    tokens = tokens_of(clock, issuer)
    for _ in range(5):
        with pytest.raises(NotAuthenticated, match="does not publish"):
            await tokens.check(signed(ECKey.generate_key(auto_kid=True), iat=NOW_S - 60))
    await pass_time(LOOKUP_PAUSE_S - 1)
    # The issuer's clock is behind, so the token seems older than the last fetch.
    issuer.keys = (KEY, new)
    token = signed(new, iat=NOW_S - 5)
    with pytest.raises(TokenKeyMissing, match="could not fetch"):
        await tokens.check(token)
    assert issuer.fetch_count == 1
    await pass_time(1)
    await tokens.check(token)


@run_by(on_virtual_time)
async def test_new_key_of_a_token_without_iat_outlasts_an_outage(clock):
    issuer = Published(KEY)
    tokens = tokens_of(clock, issuer)
    await tokens.check(signed())
    await pass_time(LOOKUP_PAUSE_S)
    new = ECKey.generate_key(auto_kid=True)
    issuer.keys = None
    with pytest.raises(TokenKeyMissing):
        await tokens.check(signed(new, iat=None))
    await pass_time(LOOKUP_PAUSE_S)
    issuer.keys = (KEY,)
    with pytest.raises(NotAuthenticated, match="does not publish"):
        await tokens.check(signed(new, iat=None))


@run_by(on_virtual_time)
async def test_fetch_that_began_before_a_rotation_refuses_no_new_key(clock):
    issuer = Published(KEY)
    new = ECKey.generate_key(auto_kid=True)
    response = asyncio.Future()
    tokens = tokens_of(clock, issuer)
    worker = tokens.keys._worker
    tokens.keys._worker = SimpleNamespace(submit=lambda _: response)
    watching = asyncio.create_task(tokens.keys.watch())
    await pass_time(1)
    asyncio.get_running_loop().call_soon(response.set_result, issuer())
    issuer.keys = (KEY, new)
    token = signed(new, iat=NOW_S + 1)
    with pytest.raises(TokenKeyMissing):
        await tokens.check(token)
    tokens.keys._worker = worker
    await tokens.check(token)
    watching.cancel()


@run_by(on_virtual_time)
async def test_last_key_can_be_withdrawn(clock):
    documents = [key_set(KEY)]
    token = signed()
    tokens = tokens_of(clock, lambda: documents[-1])
    watching = asyncio.create_task(tokens.keys.watch())
    await tokens.check(token)
    documents.append(b'{"keys": []}')
    await pass_time(REFRESH_S + 2)
    with pytest.raises(TokenKeyMissing):
        await tokens.check(token)
    documents.pop()
    await pass_time(RETRY_S + 2)
    await tokens.check(token)
    watching.cancel()


def test_only_a_url_waits_before_a_withdrawal(tmp_path):
    path = tmp_path / "keys.json"
    path.write_bytes(key_set(KEY))
    assert file_source(DiskFileReader(), str(path)).withdrawal_delay_s == 0
    source = url_source("https://issuer.example", None, None, SystemClock())
    assert source.withdrawal_delay_s == WITHDRAWAL_DELAY_S


@pytest.mark.parametrize("has_other_key", [True, False])
@run_by(on_virtual_time)
async def test_key_goes_only_when_all_fetches_have_lacked_it(clock, *, has_other_key):
    others = [ECKey.generate_key(auto_kid=True)] if has_other_key else []
    complete = key_set(KEY, *others)
    outdated = json.dumps({"keys": [each.as_dict(private=False) for each in others]}).encode()
    documents = [complete]
    tokens = tokens_of(clock, lambda: documents[-1], WITHDRAWAL_DELAY_S)
    watching = asyncio.create_task(tokens.keys.watch())
    key = (await tokens.check(signed())).key

    async def is_in_force_after_lacking(seconds: float) -> bool:
        documents.append(outdated)
        await tokens.keys._begin_fetch()
        await pass_time(seconds)
        return key in tokens.keys.published

    for _ in range(3):
        assert await is_in_force_after_lacking(WITHDRAWAL_DELAY_S - 1)
        documents.append(complete)
        await pass_time(RETRY_S + 2)
    assert not await is_in_force_after_lacking(WITHDRAWAL_DELAY_S + RETRY_S)
    with pytest.raises((NotAuthenticated, TokenKeyMissing)):
        await tokens.check(signed())
    watching.cancel()


@run_by(on_virtual_time)
async def test_each_missing_key_has_its_own_delay(clock):
    old, new = (ECKey.generate_key(auto_kid=True) for _ in "ab")
    issuer = Published(old, KEY, new)
    tokens = tokens_of(clock, issuer, WITHDRAWAL_DELAY_S)
    watching = asyncio.create_task(tokens.keys.watch())
    await tokens.check(signed())
    issuer.keys = (KEY, new)
    await tokens.keys._begin_fetch()
    await pass_time(WITHDRAWAL_DELAY_S - 1)
    issuer.keys = (KEY,)
    await pass_time(4)
    assert {key.key_id for key in tokens.keys.keys} == {KEY.kid, new.kid}
    await pass_time(WITHDRAWAL_DELAY_S)
    assert tokens.keys.count == 1
    fetch_count = issuer.fetch_count
    await pass_time(REFRESH_S / 2)
    assert issuer.fetch_count == fetch_count
    watching.cancel()


def test_key_ops_must_allow_signatures():
    def count_with(operations) -> int:
        member = {**KEY.as_dict(private=False), "kid": "other", "key_ops": operations}
        keys = parse_keys(json.dumps({"keys": [KEY.as_dict(private=False), member]}).encode())
        return len({key.key_id for key in keys})

    for operations in (None, ["verify"], ["sign"], ["encrypt", "verify"], "verify"):
        assert count_with(operations) == 2
    for operations in ([], ["encrypt", "wrapKey"], "encrypt", "do not verify", {}, [["verify"]]):
        assert count_with(operations) == 1


def test_node_outlasts_an_issuer_that_is_down(caplog):
    async def story(clock) -> None:
        issuer = Published()
        tokens = tokens_of(clock, issuer)
        issuer.keys = None
        watching = asyncio.create_task(tokens.keys.watch())
        with pytest.raises(TokenKeyMissing):
            await tokens.check(signed(iat=None))
        issuer.keys = (KEY,)
        await pass_time(RETRY_S + 2)
        assert (tokens.keys.count, tokens.keys.problem) == (1, "")
        issuer.keys = None
        await pass_time(2 * REFRESH_S)
        await tokens.check(signed())
        assert tokens.keys.problem == "it is down"
        watching.cancel()

    on_virtual_time(story)
    assert caplog.text.count("cannot fetch") == 2


@pytest.mark.filterwarnings("ignore:Key size")
def test_unsafe_and_foreign_keys_are_skipped():
    public = KEY.as_dict(private=False)
    others = [
        OctKey.generate_key().as_dict(private=True),
        RSAKey.generate_key(1024).as_dict(private=False),
        {**public, "use": "enc"},
        {**public, "alg": "HS256"},
        {"kty": "AKP"},
        {**public, "x": public["y"]},
    ]
    with pytest.raises(ValueError, match="no signing key"):
        parse_keys(json.dumps({"keys": others}).encode())
    keys = parse_keys(json.dumps({"keys": [*others, {**public, "alg": "ES256"}]}).encode())
    assert [each.key_id for each in keys] == [KEY.kid]


def test_file_of_keys_names_its_mistake(tmp_path):
    path = tmp_path / "keys"
    path.write_text(key_set(KEY).decode(), "utf-16")
    source = file_source(DiskFileReader(), str(path))
    path.write_bytes(KEY.as_pem(private=False))
    with pytest.raises(ConfigurationInvalid, match="is PEM"):
        file_source(DiskFileReader(), str(path))
    path.unlink()
    with pytest.raises(ValueError, match="cannot be read"):
        source.fetch()


@pytest.mark.slow
def test_keys_come_by_discovery_and_safe_redirects():
    def fetch(issuer: str, url: str | None = None) -> bytes:
        return url_source(issuer, url, None, SystemClock()).fetch()

    with running_issuer() as issuer:
        url = issuer.url
        assert fetch(url) == fetch("", f"{url}/moved?to=/keys")
        assert parse_keys(fetch(url))[0].key_id == issuer.keys[0].kid
        with pytest.raises(ValueError, match=f"calls itself '{url}'"):
            fetch(f"{url}/")
        with pytest.raises(ValueError, match="without https"):
            fetch(url, f"{url}/moved?to={url.replace('http', 'ftp')}")
        issuer.down.add("/keys")
        with pytest.raises(ValueError, match="HTTP status 503"):
            fetch(url)


@pytest.mark.parametrize(
    "response",
    [
        b"200 OK\r\nTransfer-Encoding: chunked\r\n\r\n-" + 30 * b"F" + b"\r\n",
        b"302 Found\r\nLocation: /keys\r\nContent-Length: " + 18 * b"9" + b"\r\n\r\n",
    ],
    ids=["chunk", "redirect"],
)
def test_absurd_size_is_a_failed_fetch(response):
    """Any other error would stop all nodes."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as thread:
        server.settimeout(10)
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        fetched = thread.submit(url_source(url, url, None, SystemClock()).fetch)
        connection, _ = server.accept()
        with connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 " + response)
        with pytest.raises(ValueError, match=url):
            fetched.result()


def test_own_token_is_read_again_and_follows_no_redirect(tmp_path):
    path = tmp_path / "token"
    path.write_text("first\r\n", "utf-16")
    with running_issuer() as issuer:

        def source(url: str | None = None):
            return url_source(issuer.url, url, None, SystemClock(), str(path))

        discovered = source()
        issuer.wanted_token = "second"
        with pytest.raises(ValueError, match="403: the issuer wants a valid token"):
            discovered.fetch()
        path.write_text("second")
        assert parse_keys(discovered.fetch())
        with pytest.raises(ValueError, match="403 after a redirect"):
            source(f"{issuer.url}/moved?to=/keys").fetch()

        issuer.wanted_token = ""
        issuer.is_discovery_moved = True
        issuer.logins.clear()
        assert parse_keys(discovered.fetch())
        assert issuer.logins == ["Bearer second", None, None]

        path.write_text("secret\nsecret")
        with pytest.raises(ValueError, match="must hold one token") as failed:
            discovered.fetch()
        assert "secret" not in str(failed.value)
        with pytest.raises(ConfigurationInvalid, match="must hold one token"):
            source()


@pytest.mark.parametrize(
    ("flags", "flag"),
    [
        ({"oidc_issuer": None}, "--oidc-audience"),
        ({"oidc_audience": None}, "--oidc-audience"),
        ({"insecure_passwords": None}, "--oidc-issuer"),
        ({"oidc_keys": "keys.json", "oidc_token_file": "token"}, "--oidc-token-file"),
        ({"oidc_issuer": "http://issuer.example"}, "--oidc-issuer"),
        ({"oidc_keys": "http://127.0.0.1.example/keys"}, "--oidc-keys"),
        ({"oidc_keys": "https://me:secret@issuer.example/keys"}, "--oidc-keys"),
    ],
)
def test_unsafe_settings_are_refused(flags, flag):
    good = {"oidc_issuer": "https://a.example", "oidc_audience": "a", "insecure_passwords": "true"}
    load(good, {})
    with pytest.raises(ConfigurationInvalid) as refused:
        load({name: value for name, value in {**good, **flags}.items() if value}, {})
    assert refused.value.key == flag


def test_password_of_administrators_gives_no_subject_of_the_issuer(tmp_path):
    path = tmp_path / "password"
    path.write_text("a password")
    path.chmod(0o600)
    flags = {
        "acl_administrators": "oidc:ann,rescue,oidc-group:ops",
        "acl_administrators_password_file": str(path),
        "insecure_passwords": "true",
    }
    assert [each.name for each in local_administrators(load(flags, {}))] == ["rescue"]


@pytest.mark.slow
def test_node_without_an_issuer_does_not_load_pyjwt():
    program = "import sys, distlog.node.serve, distlog.client; sys.exit('jwt' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_token_has_only_the_rights_of_rules():
    def topics(rules, *groups: str, administrators=()) -> str:
        authorizer = Authorizer(PolicyEnforcer(Policy(rules)), administrators=administrators)
        named = frozenset(f"oidc-group:{each}" for each in groups)
        return "".join(
            t for t in "abcde" if authorizer.is_allowed("oidc:ann", Action.CONSUME, t, named)
        )

    rules = [
        Permission("ann", "*", "*"),
        Permission("oidc:ann", "a", "consume"),
        Permission("oidc-group:x", "b", "consume"),
        RoleMembership("oidc-group:y", "readers"),
        Permission("readers", "c", "consume"),
        RoleMembership("bob", "oidc-group:x"),
        Permission("*", "d", "consume"),
    ]
    assert topics([], "x") == ""
    assert topics([], "x", administrators=["oidc-group:x"]) == "abcde"
    assert topics(rules, "readers", "ann") == "ad"
    assert topics(rules, "x", "y") == "abcd"
