"""Reads the metrics of a simulated shard's leader."""

from types import SimpleNamespace

from tests.unit.node.monitoring.nodes import Monitored


class Machines(SimpleNamespace):
    def __getitem__(self, name):
        return self.machines[name]


def monitor(group):
    return Monitored(Machines(loop=group.loop, machines=group.machines), group.leader().name)
