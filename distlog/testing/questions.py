"""The calls that a test's cluster makes to its nodes.

A fork of the supervisor runs each of them.  So the test process need not load gRPC, and the
supervisor starts no thread.  Arguments and answers are JSON.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any

from distlog.client import Client, NodeStatus
from distlog.client.admin import at_shard
from distlog.errors import (
    DistlogError,
    MemberNotFound,
    NotAuthenticated,
    NotAuthorized,
    TopicExists,
)

POLL_INTERVAL_S = 0.05
# A member that a test has started itself counts as gone if it does not connect within this time.
RECONNECT_TIMEOUT_S = 3.0
# A fault waits at most this long for followers, because one may have a full disk or lag far behind.
APPLY_TIMEOUT_S = 2.0
APPLY_INTERVAL_S = 0.002


async def create_topic(addresses: str, name: str, timeout_s: float | None = None) -> None:
    async with Client(addresses, timeout_s=timeout_s) as client:
        # An interrupted attempt may have succeeded.
        with suppress(TopicExists):
            await client.create_topic(name)


async def delete_topic(addresses: str, name: str, timeout_s: float) -> None:
    async with Client(addresses, timeout_s=timeout_s) as client:
        await client.delete_topic(name)


async def leader(addresses: str, deposed: list[str]) -> str:
    """Return the id of the leader.  Wait if there is none, or if it is one of `deposed`."""
    async with Client(addresses) as client:
        while True:
            for member in await client.members():
                if member.is_leader and member.node_id not in deposed:
                    return member.node_id
            await asyncio.sleep(POLL_INTERVAL_S)


async def voters(address: str) -> list[str]:
    """Return the voters as one node knows them; [] if the node does not tell."""
    async with Client(address) as client:
        try:
            return _voters_in(await client.node_status(address))
        except DistlogError:
            return []


async def remove_member(addresses: str, shard: int, name: str) -> None:
    async with Client(addresses) as client:
        with suppress(MemberNotFound):
            await at_shard(client, shard).remove_member(name)


async def await_vote(address: str) -> None:
    """Return when the node at this address is a voter, and has committed its promotion."""
    async with Client(address) as client:
        status = await client.node_status(address)
        while status.role not in ("follower", "leader"):
            await asyncio.sleep(POLL_INTERVAL_S)
            status = await client.node_status(address)
        promotion_index = status.last_index
        while status.commit_index < promotion_index:
            await asyncio.sleep(POLL_INTERVAL_S)
            status = await client.node_status(address)


async def await_followers(groups: list[list[str]]) -> bool:
    """Wait until the followers have applied what their leaders have committed, within a limit.

    Returns False if the nodes need a login.

    Args:
        groups: Each has the addresses of those nodes of one shard that reach each other.
    """
    async with Client([address for group in groups for address in group]) as client:
        try:
            async with asyncio.timeout(APPLY_TIMEOUT_S):
                await asyncio.gather(*(_await_group(client, each) for each in groups))
        except NotAuthenticated, NotAuthorized:
            return False
        except TimeoutError:
            pass
    return True


async def _await_group(client: Client, addresses: list[str]) -> None:
    answers = await asyncio.gather(*(_status(client, each) for each in addresses))
    statuses = {address: each for address, each in zip(addresses, answers, strict=True) if each}
    leaders = [each for each in statuses.values() if each.role == "leader"]
    if not leaders:
        return
    newest = max(leaders, key=lambda each: each.term)
    connected = {each.node_id for each in newest.members if each.is_connected}
    for address, first in statuses.items():
        status = first if first.node_id in connected else None
        while status is not None and status.applied_index < newest.commit_index:
            await asyncio.sleep(APPLY_INTERVAL_S)
            status = await _status(client, address)


async def reset_members(
    addresses: str, shard: int, own: dict[str, bool], intact: dict[str, str]
) -> list[str] | None:
    """Remove the members that are gone, and let every member vote again.

    Returns the voters among `own`; [] if the majority is permanently lost; None if the nodes need a
    login.

    Args:
        addresses: Those of all shards.
        own: Whether each of the cluster's own nodes of this shard runs, by name.
        intact: The address of each of them that has its files.  All of these run.
    """
    async with Client(addresses) as client:
        try:
            status = await _settled_status(client, own, intact)
        except NotAuthenticated, NotAuthorized:
            return None
        if status is None:
            return []
        admin = at_shard(client, shard)
        gone = _gone_members(status, own)
        for name in gone:
            with suppress(MemberNotFound):
                await admin.remove_member(name)
        remaining = {each.node_id for each in status.members} - gone
        own_voters = remaining.intersection(own, _voters_in(status))
        # A fixture with a wider scope may have set a target that lets all of these nodes vote.
        if 0 < status.target < len(own):
            await admin.set_target(0)
        return sorted(own_voters)


async def _settled_status(
    client: Client, own: Mapping[str, bool], intact: Mapping[str, str]
) -> NodeStatus | None:
    """Wait for a leader, and return the newest status; None if no leader can be elected."""
    deadline = time.monotonic() + RECONNECT_TIMEOUT_S
    while True:
        answers = await asyncio.gather(*(_status(client, each) for each in intact.values()))
        statuses = {each.node_id: each for each in answers if each is not None}
        newest = max(statuses.values(), key=_recency, default=None)
        members = {each.node_id for each in newest.members} if newest else set()
        if newest is None or not members.intersection(intact) <= statuses.keys():
            # A member that still starts may know more.
            deadline = time.monotonic() + RECONNECT_TIMEOUT_S
        else:
            gone = _gone_members(newest, own)
            all_voters = set(_voters_in(newest))
            is_sure = gone <= own.keys() or time.monotonic() >= deadline
            if is_sure and 2 * len(all_voters - gone) <= len(all_voters):
                return None
            if is_sure and newest.is_ready:
                return newest
        await asyncio.sleep(POLL_INTERVAL_S)


async def _status(client: Client, address: str) -> NodeStatus | None:
    """Return the status of a node; None until the node knows its members."""
    try:
        status = await client.node_status(address)
    except NotAuthenticated, NotAuthorized:
        raise
    except DistlogError:
        return None
    return status if status.members else None


def _recency(status: NodeStatus) -> tuple[bool, int, int]:
    return status.is_ready, status.term, status.last_index


def _voters_in(status: NodeStatus) -> list[str]:
    return [each.node_id for each in status.members if each.is_voter]


def _gone_members(status: NodeStatus, own: Mapping[str, bool]) -> set[str]:
    return {each.node_id for each in status.members if not own.get(each.node_id, each.is_connected)}


QUESTIONS: dict[str, Callable[..., Coroutine[Any, Any, object]]] = {
    each.__name__: each
    for each in (
        create_topic,
        delete_topic,
        leader,
        voters,
        remove_member,
        await_vote,
        await_followers,
        reset_members,
    )
}
