"""A node's description round-trips through tags, within the agent's size limit.

Invalid foreign tags are rejected.
"""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.cluster.discovery.serf.client import SerfClient
from distlog.cluster.discovery.serf.errors import AgentRefused
from distlog.cluster.discovery.serf.tags import (
    TAGS_SIZE_MAX,
    NodeState,
    TaggedNode,
    check_room,
    node_of,
    tags_of,
    tags_size,
)
from distlog.cluster.discovery.view import NodeDescription
from distlog.errors import InvalidRequest
from tests.support.real_serf_agents import needs_serf, real_agent

OWN = NodeDescription(
    node_id="n1",
    directory_id="d" * 32,
    peer_address="10.0.0.1:8401",
    client_address="10.0.0.1:8400",
    cluster_id="c" * 16,
    expect=3,
    version="1.2.3",
)
WORDS = st.text(st.characters(min_codepoint=33, max_codepoint=126), max_size=20)


@given(
    st.builds(
        NodeDescription,
        node_id=WORDS.filter(bool),
        directory_id=WORDS.filter(bool),
        peer_address=WORDS,
        client_address=WORDS,
        cluster_id=WORDS,
        expect=st.integers(0, 99),
        version=WORDS,
    ),
    st.integers(0, 10**14),
    st.sampled_from(NodeState),
)
def test_description_round_trips(own: NodeDescription, run: int, state: NodeState) -> None:
    node = TaggedNode(own, run, state)
    assert node_of(tags_of(node)) == node


def test_foreign_tags_are_ignored() -> None:
    assert node_of({**tags_of(TaggedNode(OWN, 7)), "role": "web", "id": "x"}) == TaggedNode(OWN, 7)


@pytest.mark.parametrize(
    "changed",
    [
        {"distlog.id": ""},
        {"distlog.dir": ""},
        {"distlog.run": ""},
        {"distlog.run": "-1"},
        {"distlog.run": "9" * 4000},
        {"distlog.run": "\u0661"},
        {"distlog.expect": "many"},
        {"distlog.state": "tired"},
        {"distlog.peer": "\udcff"},
        {"distlog.client": "a\nb"},
    ],
)
def test_member_with_invalid_tags_is_not_a_node(changed: dict[str, str]) -> None:
    assert node_of({**tags_of(TaggedNode(OWN, 7)), **changed}) is None
    assert node_of({}) is None


def test_oversized_description_is_refused_early() -> None:
    long = replace(OWN, cluster_id="", peer_address="h" * 150 + ":1", client_address="h" * 150)
    shorter = replace(long, client_address="h" * 20)
    check_room(TaggedNode(shorter, 1769860800123))
    with pytest.raises(InvalidRequest, match="shorten --node-id"):
        check_room(TaggedNode(long, 1769860800123))


def test_typical_description_fits_easily() -> None:
    longest = replace(
        OWN, node_id="n" * 63, peer_address="h" * 53 + ":65535", client_address="h" * 53 + ":65535"
    )
    assert tags_size(tags_of(TaggedNode(longest, 1769860800123))) <= TAGS_SIZE_MAX


@needs_serf
@pytest.mark.parametrize(
    "fixed", [{}, {f"k{n}": "v" * 40 for n in range(8)}, {f"k{n}": "v" for n in range(17)}]
)
def test_size_matches_agents_count(tmp_path: Path, fixed: dict[str, str]) -> None:
    async def try_sizes(client: SerfClient) -> None:
        length = 0
        while tags_size({**fixed, "z": "x" * length}) < TAGS_SIZE_MAX:
            length += 1
        await client.set_tags({**fixed, "z": "x" * length})
        with pytest.raises(AgentRefused, match="512"):
            await client.set_tags({"z": "x" * (length + 1)})

    async def run() -> None:
        with real_agent(tmp_path, "one") as agent:
            client = await agent.client()
            await try_sizes(client)
            client.close()

    asyncio.run(run())
