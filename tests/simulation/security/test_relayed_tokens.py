"""A follower's console relays the subject, the groups and the expiry of a token.

The leader has no issuer.
"""

import asyncio

from distlog.security.policy import Permission
from tests.simulation.consoles import Console
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import followers, records_of, simulated, wait_for_leader
from tests.support.tokens import NOW_S, signed

RECORDS = "/v1/topics/default/records"
RULES = [Permission("oidc-group:ops", "*", "*"), Permission("oidc-group:team", "default", "*")]


def bearer(*groups: str) -> dict[str, str]:
    return {"authorization": f"bearer {signed(groups=groups)}"}


@run_by(simulated)
async def test_leader_grants_only_what_rules_give_an_unexpired_token(
    cluster: SimulatedCluster,
) -> None:
    log = await wait_for_leader(cluster)
    follower = followers(cluster)[0]
    leader_id = log.nodes().leader_id
    leader = Console(cluster, cluster.machines[leader_id], local_names=())
    console = Console(cluster, follower, local_names=(), has_issuer=True)
    await asyncio.sleep(1)
    assert await console.ask("POST", RECORDS, bearer("team"), "without rules") == 403
    await log.policy.change(RULES, ())
    assert await console.ask("POST", RECORDS, bearer("team"), "allowed") == 201
    assert await console.ask("POST", RECORDS, bearer("other"), "other group") == 403
    assert await console.ask("POST", "/v1/topics", bearer("team"), {"name": "a"}) == 403
    assert await console.ask("POST", "/v1/topics", bearer("ops"), {"name": "a"}) == 201
    assert {each["subject"] for each in leader.audit.notes} == {"oidc:alice"}

    leader.clock.wall_start_ms += 3600_000
    status, error = await console.call("POST", RECORDS, bearer("team"), "expired")
    assert (status, error["reason"]) == (401, "LOGIN_EXPIRED")
    leader.clock.wall_start_ms -= 3600_000
    assert await records_of(log) == [b'"allowed"']


@run_by(simulated)
async def test_session_ends_with_its_token(cluster: SimulatedCluster) -> None:
    await (await wait_for_leader(cluster)).policy.change(RULES, ())
    console = Console(cluster, followers(cluster)[0], local_names=(), has_issuer=True)
    await asyncio.sleep(1)
    token = signed(groups=["team"], exp=NOW_S + 600)
    assert await console.ask("POST", "/v1/session", {}, {"token": token, "user": "a"}) == 400
    _, session = await console.call("POST", "/v1/session", {}, {"token": token})
    assert (session["subject"], session["login"]) == ("oidc:alice", "token")
    assert (session["can_log_in"], session["takes_tokens"]) == (False, True)
    _, rights = await console.call("GET", "/v1/rights?topic=default", console.cookie)
    assert ("consume" in rights["topic"], rights["cluster"]) == (True, [])
    assert await console.ask("GET", RECORDS, console.cookie) == 200
    console.clock.wall_start_ms += 600_000
    assert await console.ask("GET", RECORDS, console.cookie) == 401
