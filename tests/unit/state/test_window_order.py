"""The windows of Kafka producers have the order of 0.7.0, and a change costs only its own rows."""

import zlib
from random import Random

import pytest

from distlog.records.partitions import TopicPartition
from distlog.state import window_rows
from distlog.state.entry import ProducerStamp
from distlog.state.kafka_producers import KafkaProducerLimits, KafkaProducerTable
from tests.support.paths import DATA

LIMITS = KafkaProducerLimits(window_count_max=40, idle_ms_max=10, retry_ms_max=2)
# For each seed, a line with the `checksums` of the table of 0.7.0.
ANSWERS = DATA / "releases" / "0.7.0-window-order.txt"
SEED_COUNT = 40


def write(table, producer_id, log_id, now_ms, name=None):
    stamp = ProducerStamp(producer_id, 0, 0, is_kafka=True)
    table.record(stamp, log_id, 1, 0, now_ms=now_ms, name=name)


def moved_rows(random, now_ms):
    """Return the rows of another shard, whose clock may be ahead."""
    source = KafkaProducerTable()
    for _ in range(random.randint(1, 8)):
        ahead_ms = 3 if random.random() < 0.05 else 0
        used_ms = now_ms - random.randrange(20) * (not ahead_ms) + ahead_ms
        write(source, random.randrange(99), random.randrange(6), used_ms)
    return source.capture()


def draw_step(random, now_ms):
    """Return a change of a table.  Times are often equal, and names return after a deletion."""
    log_ids = random.sample(range(6), random.randint(1, 2))
    names = {each: TopicPartition("t", each) for each in log_ids}
    producer_id = random.randrange(99)
    # Without its name, a new window leaves the producer's orphan in the table.
    name = names[log_ids[0]] if random.random() < 0.9 else None
    rows = moved_rows(random, now_ms)
    count = random.randrange(12)
    steps = {
        lambda table: write(table, producer_id, log_ids[0], now_ms, name): 30,
        lambda table: table.deleted(names, now_ms=now_ms): 4,
        lambda table: table.take_windows(names): 1,
        lambda table: (table.has_room_for(rows, now_ms), table.add_windows(rows)): 1,
        lambda table: table.drop_above(producer_id, -1, log_ids[0], names[log_ids[0]]): 1,
        lambda table: (table.check_room(count, now_ms) is None, len(table)): 2,
        lambda table: table.active(now_ms): 0.3,
    }
    return random.choices(list(steps), list(steps.values()))[0]


def checksums(random, table):
    """Change a table 1,500 times.  Return checksums of its answers and rows, one per 250 steps."""
    found = []
    checksum = 0
    now_ms = 100
    for number in range(1500):
        table.keeps_idle = number > 100
        now_ms += random.choice((0, 0, 0, 0, 1))
        answer = draw_step(random, now_ms)(table)
        # `capture` would merge the inserted rows, which must also be right before that.
        rows = [row for _, row in table._rows.items()]
        checksum = zlib.crc32(repr((answer, rows)).encode(), checksum)
        if number % 50 == 0:
            # Only the leader asks, so that must not change the order.
            assert table._rows.row_at(3) == next(iter(rows[3:]), None)
        if random.random() < 0.01:
            table = KafkaProducerTable.restore(table.capture(), LIMITS)
        if number % 250 == 249:
            found.append(f"{checksum:08x}")
    return found


@pytest.mark.seeds(SEED_COUNT, sample=8)
def test_order_equals_that_of_0_7_0(seed):
    seed %= SEED_COUNT
    expected = ANSWERS.read_text().splitlines()[seed].split()
    assert checksums(Random(seed), KafkaProducerTable(LIMITS)) == expected


def test_deletion_and_move_read_only_their_rows(monkeypatch):
    table = KafkaProducerTable(KafkaProducerLimits(window_count_max=5000, idle_ms_max=10))
    table.keeps_idle = True
    for number in range(5000):
        write(table, number, number % 500, number // 700)
    read = []
    monkeypatch.setattr(window_rows, "last_used_ms", lambda row: read.append(row) or 0)
    for log_id in range(3):
        table.deleted({log_id: TopicPartition("t", log_id)}, now_ms=1000)
    table.add_windows(table.take_windows({7: TopicPartition("t", 7)})[7])
    assert len(read) == 4 * 10
    assert len(table) == 5000
