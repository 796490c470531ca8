"""The schedule of recoveries, with one more partition that moves from shard to shard all the time.

A fault destroys records of that partition only if it hits a shard that *holds* it: one that serves
it, has sealed it, or owns it.  This is all that the schedule reads from the state of a shard.
"""

import asyncio
from contextlib import suppress

from distlog.errors import InvalidRequest
from distlog.records.partitions import TopicPartition
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import MovePhase
from distlog.state.topics import Partition
from tests.simulation.moves import moving
from tests.simulation.shards import recoveries
from tests.simulation.shards.recovery_clients import FAILURES
from tests.simulation.shards.recovery_model import TOPIC, Model
from tests.simulation.shards.recovery_schedule import RUNBOOK_S, Schedule
from tests.support.simulated_client import client_of

PHASES = (MovePhase.COPYING, MovePhase.QUIESCING, MovePhase.SEALED, MovePhase.COMMITTED)
# A snapshot or a fault waits at most this long for its phase.
AIM_S = 6.0
STEP_S = 0.005
# Words of a plan -> the event that they count as.
EFFECTS = {
    "Cancels the move": "cancelled move",
    "takes back": "returned partition",
    "hides its stale": "stale copy",
    "start empty": "missing partition",
}


class MovingSchedule(Schedule):
    def __init__(self, shard_count, *arguments, **options):
        super().__init__(shard_count, *arguments, **options)
        self._model = Model(shard_count + 1)
        # The number of the partition that moves.
        self._moving = shard_count
        # By machine: the log of its last node, whose state outlasts a crash.
        self._logs = {}
        self._operator = None

    async def _start(self):
        self._shards.started.append(self._note_log)
        await super()._start()
        first_owner = self._random.choice(self._numbers)
        async with client_of(self._shards[0]) as client:
            await client.add_partitions(
                TOPIC, partition_count=self._moving + 1, shards=first_owner, force=True
            )

    # --- The model --------------------------------------------------------------------------------

    def _note_log(self, machine):
        if machine.release is None:
            self._logs[machine] = machine.log

    def _views(self, number):
        """Return the partition as each node of a shard has last seen it."""
        logs = filter(None, map(self._logs.get, self._shards[number].used()))
        replicas = filter(None, (each.attached for each in logs))
        name = TopicPartition(TOPIC, self._moving)
        return [each.state_machine.partition_by_name(name) for each in replicas]

    def _kept_by(self, number):
        kept = super()._kept_by(number)
        if any(isinstance(each, Partition) for each in self._views(number)):
            kept |= self._model.kept[self._moving]
        return kept

    def _lose(self, number, kept):
        model = self._model
        moved = {each for each in kept if (each.topic, each.partition) == (TOPIC, self._moving)}
        super()._lose(number, {each: kept[each] for each in kept if each not in moved})
        if self._is_mixed or any(_is_held(each, number) for each in self._views(number)):
            before = model.kept[self._moving]
            model.lose(self._moving, {each: before[each] for each in before if each in moved})
        if self._rolled_back:
            # Until it is fenced, a shard may serve a copy from before a move.
            model.doubted.add(self._moving)

    def _excuse_skips(self, number):
        super()._excuse_skips(number)
        self._model.excuse_skips(self._moving)

    # --- The course -------------------------------------------------------------------------------

    async def _be_calm(self):
        if not self._is_mixed:
            self._operator = asyncio.create_task(self._keep_moving())
        await super()._be_calm()

    async def _save(self):
        await self._aim()
        await super()._save()

    async def _before_faults(self):
        await self._aim()
        if not self._is_mixed and (move := moving.last_move(self._shards[0])):
            self._note(f"faults in phase {move.phase.name}", str(move))

    async def _aim(self):
        phase = self._random.choice((*PHASES, MovePhase.DONE))
        ends_s = self._now_s + AIM_S
        while not self._is_mixed and self._now_s < ends_s:
            move = moving.last_move(self._shards[0])
            if move is not None and move.phase is phase:
                return
            await asyncio.sleep(STEP_S)

    async def _episode(self):
        try:
            await super()._episode()
        finally:
            if self._operator is not None:
                self._operator.cancel()
                with suppress(asyncio.CancelledError):
                    await self._operator
        self._model.doubted.clear()
        self._model.loss_counts[self._moving] += 1
        if not self._is_mixed:
            await self._require_one_owner()

    async def _require_one_owner(self):
        ends_s = self._now_s + RUNBOOK_S
        while not self._model.violations:
            move = moving.last_move(self._shards[0])
            serving = [
                number
                for number in self._numbers
                if any(isinstance(each, Partition) for each in self._views(number))
            ]
            if len(serving) == 1 and (move is None or move.phase not in PHASES):
                return
            invariant = f"the move ends, and one shard serves: {serving}, {move}"
            self._model.require(self._now_s < ends_s, invariant)
            await asyncio.sleep(1)

    # --- The operator -----------------------------------------------------------------------------

    async def _keep_moving(self):
        while True:
            await asyncio.sleep(self._random.uniform(0.5, 5))
            if self._shards[0].leader():
                with suppress(*FAILURES):
                    await self._move_on()

    async def _move_on(self):
        shards = self._shards
        move = moving.last_move(shards[0])
        if move is not None and move.phase is MovePhase.WAITING:
            await moving.cancel(shards)
            return
        target = self._random.choice(self._numbers)
        try:
            plan = await moving.start(shards, TOPIC, to=target, partitions=(self._moving,))
        except InvalidRequest as error:
            if "stale copy" in error.problem and not self._may_recover:
                await shards[0].leader().ask(lambda log: log.shards.recovery.discard_stale(target))
                self._note("discard", f"on {target}")
            return
        if plan.move_id and (move is None or move.move_id != plan.move_id):
            self._note("move", f"from {plan.source} to {target}")

    async def _execute(self, number, plan):
        self.counts.update(event for words, event in EFFECTS.items() if words in str(plan.effects))
        await recoveries.plan(self._shards, number, plan.plan_id, allows_empty=True)


def _is_held(partition, number):
    if partition is None:
        return False
    if isinstance(partition, Partition) or partition.shard == number:
        return True
    return partition.parked is not None and partition.parked.cause is Parking.SEALED
