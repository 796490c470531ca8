"""The bodies of async tests really run, with their fixtures and their runner's arguments."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.support.running import run_by


@pytest.fixture
def steps() -> Iterator[list[str]]:
    """A list to which the test must append "ended"."""
    taken: list[str] = []
    yield taken
    assert taken == ["ended"]


def with_greeting(test, word, *, name):
    asyncio.run(test(f"{word}, {name}"))


async def test_plain_test_runs_to_its_end(steps):
    await asyncio.sleep(0)
    steps.append("ended")


@pytest.mark.parametrize("ending", ["ended"])
@run_by(with_greeting, "hello", name="world")
async def test_runner_and_pytest_provide_arguments(greeting, *, steps, ending):
    assert greeting == "hello, world"
    await asyncio.sleep(0)
    steps.append(ending)
