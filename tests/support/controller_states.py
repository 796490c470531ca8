"""The state of a controller with two data shards, and its topic `t`."""

from random import Random

from distlog.records.block import Block
from distlog.state.commands import (
    Append,
    CreateTopic,
    RaiseLevel,
    RegisterShards,
)
from distlog.state.machine import DEFAULT_LIMITS
from distlog.state.shards.records import ShardInfo
from tests.support.states import Replica, topic_id


def controller_at(level, term=1):
    controller = Replica()
    infos = tuple(ShardInfo(each, f"group{each}", level=level) for each in range(3))
    controller.apply(RaiseLevel(level), RegisterShards(infos), term=term)
    return controller


def create(controller, *shards, term=1):
    command = CreateTopic("t", DEFAULT_LIMITS, partition_count=len(shards), shards=shards)
    controller.apply(command, term=term)
    return topic_id(controller, "t")


def append(replica, partition_id, value):
    (result,) = replica.apply(Append(partition_id, Block.from_records([value])))
    return result


def restarted(replica):
    replica.checkpoint()
    again = replica.after_crash(Random(1))
    assert again.state() == replica.state()
    return again
