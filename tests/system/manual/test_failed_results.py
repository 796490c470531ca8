"""The two programs of "Failed results" do what the reference says."""

import re

import pytest

from distlog import SyncClient, testing
from distlog.errors import DistlogError
from tests.support.paths import ROOT

ORDERS = [b"tea", b"milk", b"rum"]


def test_one_program_repeats_its_input_and_the_other_stores_it():
    def run(program):
        ending = program.replace('group="billing"', 'group="billing", end="latest"')
        names = {"log": log, "bill_for": lambda order: order.value, "DistlogError": DistlogError}
        exec(ending, names)

    _, section = (ROOT / "docs/reference/groups.md").read_text("utf-8").split("## Failed results")
    leaving, storing, *_ = re.findall(r"^```python\n(.*?)^```", section, re.M | re.S)
    with testing.node() as node, SyncClient(node.address) as log:
        log.create_topic("orders")
        log.create_topic("unbilled")
        # A compacted topic refuses the bills, which have no key.
        log.create_topic("bills", cleanup_policy="compact")
        with log.producer("orders") as producer:
            producer.produce_many(ORDERS)
        with pytest.raises(DistlogError, match="key"):
            run(leaving)
        run(storing)
        assert [record.value for record in log.consume("unbilled", end="latest")] == ORDERS
        assert log.describe_group("billing").partitions[0].offset == len(ORDERS)
