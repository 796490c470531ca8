"""examples/back_to_kafka.py, with a second node in Kafka's place.

tests/applications/test_mirror.py runs it after a real move from Kafka, and kills it.
"""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from distlog.testing import node
from tests.support.kafka_sites import TIMEOUT_S, Site, numbered
from tests.support.sessions import EXAMPLES

OLD = numbered("old", 3, timestamp=1_700_000_000_000)


@pytest.fixture(scope="module")
def distlog() -> Iterator[Site]:
    with node() as started:
        yield Site(started.kafka_address)


@pytest.fixture(scope="module")
def kafka() -> Iterator[Site]:
    with node() as started:
        yield Site(started.kafka_address)


@pytest.fixture
def topic(distlog: Site, kafka: Site) -> str:
    """A new topic as a promotion leaves it: equal on both sides."""
    name = f"orders-{len(kafka.names())}"
    for site in (distlog, kafka):
        site.create(name)
        site.append(name, OLD)
    return name


def go_back(distlog: Site, kafka: Site, topic: str, status: int = 0) -> str:
    program = sys.executable, EXAMPLES / "back_to_kafka.py"
    command = [*program, distlog.bootstrap, kafka.bootstrap, topic]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == status, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout + done.stderr


def test_records_and_groups_go_back_once(distlog: Site, kafka: Site, topic: str) -> None:
    transaction = distlog.begin(topic, numbered("aborted", 4))
    assert "open transaction" in go_back(distlog, kafka, topic, status=1)
    transaction.abort_transaction(TIMEOUT_S)
    distlog.append(topic, numbered("new", 3, key="k", headers=[("a", b"1"), ("a", None)]))
    assert "copied 3 records" in go_back(distlog, kafka, topic)

    distlog.append(topic, [{"key": "k", "value": None}])
    for group, offset in {"old": 1, "in-gap": 5, "new": 8, "done": 11}.items():
        distlog.commit(group, topic, offset)
    assert "copied 1 records" in go_back(distlog, kafka, topic)
    for group, offset in {"old": 1, "in-gap": 3, "new": 4, "done": 7}.items():
        assert kafka.committed(group, topic) == (offset, "")
    for copy, original in zip(kafka.log(topic).records, distlog.log(topic).records, strict=True):
        assert copy._replace(offset=original.offset, headers=copy.headers[:-1]) == original


@pytest.mark.parametrize("count", [1, 2, 9], ids=["in a gap", "at a record", "past the end"])
def test_foreign_write_is_refused(distlog: Site, kafka: Site, topic: str, count: int) -> None:
    distlog.begin(topic, numbered("aborted", 1)).abort_transaction(TIMEOUT_S)
    distlog.append(topic, numbered("new", 2))
    kafka.append(topic, numbered("foreign", count))
    assert "another program has written" in go_back(distlog, kafka, topic, status=1)
    assert kafka.log(topic).end == len(OLD) + count


def test_foreign_abort_hides_no_record(distlog: Site, kafka: Site, topic: str) -> None:
    distlog.append(topic, numbered("new", 5))
    kafka.begin(topic, numbered("aborted", 2)).abort_transaction(TIMEOUT_S)
    go_back(distlog, kafka, topic)
    assert kafka.values(topic) == distlog.values(topic)


def test_refused_record_is_not_skipped(distlog: Site, kafka: Site, topic: str) -> None:
    distlog.append(topic, [{"value": bytes(1_000_000)}, *numbered("new", 3)])
    kafka.configure(topic, "max.message.bytes", "10000")
    assert "too large" in go_back(distlog, kafka, topic, status=1)
    kafka.configure(topic, "max.message.bytes", "1048576")
    go_back(distlog, kafka, topic)
    assert kafka.values(topic) == distlog.values(topic)
