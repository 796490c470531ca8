"""distlog answers as Kafka did, except for the listed differences.

`make kafka-parity` records Kafka's answers again.
"""

import asyncio
import re

import pytest

from distlog.security.authorizer import Authorizer
from distlog.security.policy import Permission
from distlog.state.configuration import Addresses
from tests.compat.kafka_parity import (  # noqa: F401 (they add their scenarios)
    consumer_scenarios,
    quota_scenarios,
    share_scenarios,
    transaction_scenarios,
)
from tests.compat.kafka_parity.conversation import Rows, differences, load
from tests.compat.kafka_parity.differences import ANY, INTENDED, OPEN, table
from tests.compat.kafka_parity.scenarios import SCENARIOS, VERSIONS, converse, versions_of
from tests.support.kafka_recorder import Connection, Port
from tests.support.paths import ROOT
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import simulated, wait_for_leader


class Distlog(Port):
    async def connect(self, *, for_login: bool = False) -> Connection:
        return await super().connect()

    async def settle(self, api: str) -> None:
        """A node responds after the change, but stores the other members' assignments later."""
        if api == "ConsumerGroupHeartbeat":
            await asyncio.sleep(0.05)


def answers_of_distlog(name: str) -> Rows:
    rows: Rows = {}

    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        # As Kafka's `super.users`.
        await log.policy.change([Permission("*", "*", "*")], ())
        node = Distlog(cluster.machines["n1"], Authorizer.open_to_all())
        # A simulated node has no address for its peers.
        log.peers.addresses_of = lambda node_id: Addresses(f"{node_id}:8401", f"{node_id}:8400")
        await node.start()
        for version in versions_of(name):
            rows.update(await converse(node, name, version))
        await node.listener.stop(0)

    simulated(story, ("n1",))
    return rows


@pytest.mark.parametrize("name", sorted({*VERSIONS, *SCENARIOS}))
def test_answers_are_those_of_kafka(name: str) -> None:
    found = list(differences(name, load(name), answers_of_distlog(name)))
    patterns = [pattern for each in (*INTENDED, *OPEN) for pattern in each.patterns_of(name)]
    known = patterns + [pattern for each in (*INTENDED, *OPEN) for pattern in each.patterns_of(ANY)]
    unlisted = [line for line in found if not any(re.search(each, line) for each in known)]
    assert not unlisted, "\n".join(["Kafka -> distlog:", *unlisted])
    gone = [each for each in patterns if not any(re.search(each, line) for line in found)]
    assert not gone, "these differences are gone: remove them from differences.py and the manual"


def test_manual_shows_the_differences() -> None:
    page = (ROOT / "docs" / "change" / "kafka-parity.md").read_text("utf-8")
    for text in (table(INTENDED, "why"), table(OPEN, "what it means")):
        assert f"\n\n{text}\n" in page, f"put this into docs/change/kafka-parity.md:\n{text}"
