"""Stream processors count words at three real nodes.

`make test-with PROGRAM=applications` runs this.

Each program has the arguments ADDRESSES STATE_DIRECTORY GUARANTEE.  It reads the topic `words`, and
writes each word with its new count to `counts`.  Its group is `counter`.
"""

import shutil
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest

from tests.applications.deployment import Deployment
from tests.applications.installing import java, python

# A state that is restored wrongly shows in the next count of a word.
# The last changelog record of a rare word is among removed ones.
COMMON = [b"red", b"green", b"blue", b"green", b"blue", b"blue", b"black", b"white"]
RARE = [b"amber", b"violet", b"teal"]


class Processor(NamedTuple):
    install: Callable[[], list[str]]
    # The compacted topics from which it restores its state.
    changelogs: tuple[str, ...] = ()
    outputs: tuple[str, ...] = ("counts",)


PROCESSORS = {
    "streams": Processor(
        partial(java, "StreamsWords", "streams"),
        ("counter-totals-changelog", "counter-windows-changelog"),
        outputs=("counts", "window-counts"),
    ),
    "quix": Processor(
        partial(python, "quix"), ("changelog__counter--repartition.words.word--default",)
    ),
    "faust": Processor(partial(python, "faust"), ("counter-totals-changelog",)),
}
FLINK = Processor(partial(java, "FlinkWords", "flink"))


class WordCount:
    """A processor, and the words that it was given."""

    def __init__(self, deployment: Deployment, processor: Processor, guarantee: str) -> None:
        self._deployment = deployment
        self._processor = processor
        self._state = deployment.directory / "state"
        self._command = [*processor.install(), deployment.bootstrap, self._state, guarantee]
        self._written: Counter[bytes] = Counter()
        for topic in ("words", *processor.outputs):
            deployment.topics.create(topic)

    def start(self) -> None:
        self._deployment.start(self._command)

    def feed(self, words: list[bytes] = COMMON) -> None:
        self._deployment.topics.write("words", words)
        self._written.update(words)

    def expect_totals(self) -> None:
        """Wait until the last result for each word is its count."""
        for topic in self._processor.outputs:
            self._deployment.expect(partial(self._totals, topic), dict(self._written))

    def check_each_result_once(self) -> None:
        wanted = {word: list(range(1, count + 1)) for word, count in self._written.items()}
        for topic in self._processor.outputs:
            assert self._results(topic) == wanted

    def leave_only_compacted_state(self) -> None:
        """Also change the leader, so that a node answers that has not run the cleaner."""
        for topic in self._processor.changelogs:
            self._deployment.compact(topic)
        shutil.rmtree(self._state)
        self._deployment.kill_leader()

    def _totals(self, topic: str) -> dict[bytes, int]:
        return {word: counts[-1] for word, counts in self._results(topic).items()}

    def _results(self, topic: str) -> dict[bytes, list[int]]:
        results = defaultdict(list)
        for record in self._deployment.topics.read(topic):
            results[record.key].append(int(record.value))
        return dict(results)


@pytest.mark.parametrize("name", PROCESSORS)
def test_state_is_restored_from_compacted_changelog(deployment, name):
    count = WordCount(deployment, PROCESSORS[name], "at-least-once")
    count.start()
    count.feed(COMMON + RARE)
    count.expect_totals()
    count.feed()
    deployment.kill_leader()
    count.expect_totals()
    count.feed()
    count.expect_totals()
    deployment.stop()

    count.leave_only_compacted_state()
    count.start()
    count.feed(COMMON + RARE)
    count.expect_totals()


@pytest.mark.parametrize("name", PROCESSORS)
def test_exactly_once(deployment, name):
    count = WordCount(deployment, PROCESSORS[name], "exactly-once")
    kill_leader_and_processor(deployment, count)
    count.leave_only_compacted_state()
    restart_and_check(count)


@pytest.mark.parametrize("naming", ["INCREMENTING", "POOLING"])
def test_flink_exactly_once(deployment, naming):
    """Flink restores its state from its own checkpoints.

    Its last argument says how it names transactions.
    """
    count = WordCount(deployment, FLINK, naming)
    kill_leader_and_processor(deployment, count)
    restart_and_check(count)


def kill_leader_and_processor(deployment: Deployment, count: WordCount) -> None:
    count.start()
    count.feed(COMMON + RARE)
    count.expect_totals()
    deployment.await_transaction("counts", count.feed)
    deployment.kill_leader()
    count.expect_totals()
    deployment.kill_in_transaction("counts", count.feed)


def restart_and_check(count: WordCount) -> None:
    count.start()
    count.feed(COMMON + RARE)
    count.expect_totals()
    count.check_each_result_once()
