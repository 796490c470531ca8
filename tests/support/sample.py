"""The sample that CI runs: a quarter of the seeds and examples.  `--full-counts` runs them all."""

import os
import shlex
import sys

import hypothesis
import pytest

DIVISOR = 4
SEED_COUNT_MIN = 1
EXAMPLE_COUNT_MIN = 10
# The count of a property test that sets none.
EXAMPLE_COUNT = 100


def sampled(full_count: int, count_min: int) -> int:
    return min(full_count, max(count_min, full_count // DIVISOR))


def seeds(config: pytest.Config, full_count: int, sample: int = 0) -> range:
    """Return the seeds to run for a test that has `full_count` of them.

    `sample` replaces the quarter.
    """
    count = sample or sampled(full_count, SEED_COUNT_MIN)
    if config.getoption("--full-counts"):
        count = full_count
    first = config.getoption("--first-seed")
    return range(first, first + (config.getoption("--seeds") or count))


def examples(full_count: int) -> int:
    """Return `max_examples` for a property test that has `full_count` examples."""
    is_full = hypothesis.settings().max_examples >= EXAMPLE_COUNT
    return full_count if is_full else sampled(full_count, EXAMPLE_COUNT_MIN)


def repeat_command(item: pytest.Item) -> str:
    """Return the shell command that runs one test again, with the same seed and sizes."""
    config = item.config
    path = os.path.relpath(item.path, config.invocation_params.dir)
    name = item.nodeid.partition("::")[2]
    words = [sys.executable, "-m", "pytest", f"{path}::{name}"]
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    if "seed" in parameters:
        words += [f"--first-seed={parameters['seed']}", "--seeds=1"]
    elif first_seed := config.getoption("--first-seed"):
        words.append(f"--first-seed={first_seed}")
    if inputs := config.getoption("--inputs"):
        words.append(f"--inputs={inputs}")
    if "rounds" in getattr(item, "fixturenames", ()):
        words.append(f"--rounds={config.getoption('--rounds')}")
    words += filter(config.getoption, ("--full-counts", "--full-limits", "--full-matrix"))
    return shlex.join(words)


def configure_hypothesis(config: pytest.Config) -> None:
    """Set the defaults of property tests.  They have no deadline, because a test machine may stall.

    Only full runs draw new examples each time.
    """
    is_full = config.getoption("--full-counts")
    count = EXAMPLE_COUNT if is_full else sampled(EXAMPLE_COUNT, EXAMPLE_COUNT_MIN)
    hypothesis.settings.register_profile(
        "distlog", max_examples=count, deadline=None, print_blob=True, derandomize=not is_full
    )
    hypothesis.settings.load_profile("distlog")
