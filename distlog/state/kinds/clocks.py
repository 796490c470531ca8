"""The command that stores the steps of the leaders' clocks."""

from dataclasses import dataclass

from distlog.base.levels import CLOCK_STEPS_LEVEL
from distlog.errors import DistlogError, InvalidRequest
from distlog.state.clock_steps import ROW, STEP_COUNT_MAX, ClockStep
from distlog.state.entry import Command
from distlog.state.kinds.kind import Codec, level_too_low
from distlog.state.results import Done
from distlog.state.tables import State


@dataclass(frozen=True, slots=True)
class SetClockSteps(Command):
    """Replace the stored steps.  A leader adds a step, and drops it if the clock comes back."""

    steps: tuple[ClockStep, ...]


def _encode(command: SetClockSteps) -> tuple[int, bytes]:
    return 0, b"".join(ROW.pack(*step) for step in command.steps)


def _decode(_flags: int, body: bytes) -> SetClockSteps:
    return SetClockSteps(tuple(ClockStep(*fields) for fields in ROW.iter_unpack(body)))


SET = Codec(_encode, _decode)


def check_set(state: State, command: SetClockSteps) -> DistlogError | None:
    if state.level < CLOCK_STEPS_LEVEL:
        return level_too_low("Stored steps of clocks")
    if len(command.steps) > STEP_COUNT_MAX:
        return InvalidRequest("steps", f"more than {STEP_COUNT_MAX}")
    return None


def apply_set(state: State, command: SetClockSteps) -> Done:
    state.clock_steps.steps = command.steps
    return Done()
