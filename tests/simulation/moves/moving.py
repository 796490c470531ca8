"""Starts, holds and finishes moves on simulated shards."""

import asyncio
from contextlib import contextmanager

import pytest

from distlog.cluster.moves.mover import Mover
from distlog.cluster.moves.values import MoveRequest
from distlog.state.shards.records import MovePhase
from tests.support.stories import wait_for_leader

CONSENTS = {"allows_split": True, "allows_leaving_first_shard": True}


async def operate(shards, call):
    """Run `call(moves)` on the controller's leader."""
    await wait_for_leader(shards[0])
    return await shards[0].leader().ask(lambda log: call(log.moves))


async def start(shards, *topics, to, **options):
    """Begin a move with all consents, and return its plan."""
    request = MoveRequest(topics=topics, target=to, **CONSENTS | options)
    return await operate(shards, lambda moves: moves.start(request))


async def cancel(shards):
    await operate(shards, lambda moves: moves.cancel(moves.status().move.move_id))


async def resume(shards, **settings):
    await operate(shards, lambda moves: moves.resume(moves.status().move.move_id, **settings))


def last_move(group):
    """Return the newest move that a shard's leader knows; None without either."""
    leader = group.leader()
    return leader.replica.state_machine.moves.last if leader and leader.replica else None


def status(shards):
    return shards[0].leader().log.moves.status()


async def reach(shards, phase, timeout_s=120):
    """Wait until the leaders of controller, source and target have applied a phase."""

    def is_reached():
        move = last_move(shards[0])
        if move is None or move.phase is not phase:
            return False
        return last_move(shards[move.source]) == move == last_move(shards[move.target])

    for _ in range(200 * timeout_s):
        if is_reached():
            return
        await asyncio.sleep(0.005)
    raise AssertionError(f"the move has not reached {phase.name}: {status(shards)}")


async def pause_jobs(shards):
    """Wait until the source hands out no more jobs of the move."""

    def is_paused():
        move = last_move(shards[0])
        leader = move and shards[move.source].leader()
        return bool(leader and leader.log.queues.running.paused_ids)

    assert await shards.wait_until(is_paused, "the source pauses its jobs")


async def finish(shards):
    await reach(shards, MovePhase.DONE)


async def move(shards, *topics, to, **options):
    plan = await start(shards, *topics, to=to, **options)
    await finish(shards)
    return plan


@contextmanager
def held(phase):
    """Keep all moves in a phase, once they reach it.  A cutover held for 10 s fails afterwards."""
    next_step = Mover._next_step

    async def hesitating(mover, seen):
        return None if seen.move.phase is phase else await next_step(mover, seen)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Mover, "_next_step", hesitating)
        yield
