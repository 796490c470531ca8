"""A worker asks its shards for as many jobs as its program can use."""

from distlog.api.log.v1 import log_pb2
from distlog.client.consuming.job import Job, NoSession, WorkerSettings
from distlog.client.queues.flow import (
    HELD_COUNT_MAX,
    PREFETCH_AUTO_MAX,
    PREFETCH_SIZE_MAX,
    TURN_S,
    JobFlow,
)
from distlog.client.queues.streams import QueueStream, SessionClock


class Worker:
    """A flow with streams to three shards, of which `shards` have the topic."""

    def __init__(self, *, demand=0, shards=(0,), **options):
        settings = WorkerSettings.of(
            "jobs", "mail", options, timeout_s=1.0, outage_timeout_s=1.0, is_embedded=False
        )
        self.streams = {shard: QueueStream(shard, routing=None) for shard in range(3)}
        self.clock = SessionClock()
        self.flow = JobFlow(settings, self.streams, self.clock)
        self.flow.follow(shards)
        self.flow.demand.add(demand)
        self.given_back = []

    def wanted(self, shard=0):
        return self.flow.wanted_count(self.streams[shard])

    def receive(self, shard, jobs):
        stream = self.streams[shard]
        stream.held.update({job.id: job for job in jobs})
        return self.flow.keep(stream, jobs, self.given_back.append)


def jobs_of(shard, count, **fields):
    messages = [log_pb2.Job(offset=offset, **fields) for offset in range(count)]
    return [Job(NoSession(), "jobs", shard, shard, message, shard) for message in messages]


def test_wants_demand_and_prefetch_less_ready_jobs():
    worker = Worker(demand=2, prefetch=5)
    assert worker.wanted() == 7
    worker.flow.ready += jobs_of(0, 3)
    assert worker.wanted() == 4
    worker.flow.ready += jobs_of(0, 9)
    assert worker.wanted() == 0


def test_automatic_prefetch_follows_last_two_ticks():
    worker = Worker()
    worker.flow.quick_count = 1000
    assert worker.wanted() == PREFETCH_AUTO_MAX
    worker.flow.end_tick()
    assert worker.wanted() == PREFETCH_AUTO_MAX
    worker.flow.quick_count = 7
    worker.flow.end_tick()
    assert worker.wanted() == 7
    worker.flow.end_tick()
    assert worker.wanted() == 0


def test_large_jobs_limit_prefetch_but_not_demand():
    worker = Worker(demand=2, prefetch=100)
    worker.flow.job_size = PREFETCH_SIZE_MAX
    assert worker.wanted() == 2


def test_held_jobs_of_all_shards_count_against_limit():
    worker = Worker(demand=10)
    worker.streams[1].held = dict.fromkeys(range(HELD_COUNT_MAX - 3))
    assert worker.wanted() == 3


def test_stalled_program_gets_no_prefetch():
    worker = Worker(prefetch=5)
    worker.flow.is_stalled = True
    assert worker.wanted() == 0
    worker.flow.demand.add(1)
    assert worker.wanted() == 6


def test_announces_one_job_for_each_free_caller():
    worker = Worker(demand=2, prefetch=5)
    stream = worker.streams[0]
    jobs = jobs_of(0, 3, was_lost=True)
    stream.unannounced += jobs
    assert worker.flow.announce(stream) == jobs[:2]
    assert worker.flow.announce(stream) == []
    assert worker.wanted() == 0


def test_shard_without_topic_is_asked_only_until_empty():
    assert Worker(demand=5, shards=[1]).wanted(0) == 0
    assert Worker(demand=5, shards=[1], until_empty=True).wanted(0) == 1


def test_shards_with_jobs_take_turns():
    worker = Worker(demand=5, shards=[1, 2])
    assert (worker.wanted(1), worker.wanted(2)) == (1, 1)
    worker.flow.rotation.enter(1)
    worker.flow.rotation.enter(2)
    assert (worker.wanted(1), worker.wanted(2)) == (5, 0)
    worker.receive(1, jobs_of(1, 1))
    assert (worker.wanted(1), worker.wanted(2)) == (0, 5)


def test_silent_shard_loses_its_turn():
    worker = Worker(demand=5, shards=[1, 2])
    worker.flow.rotation.enter(1)
    worker.flow.rotation.enter(2)
    assert worker.wanted(1) == 5
    worker.clock.ticked_s += 2 * TURN_S
    assert (worker.wanted(1), worker.wanted(2)) == (1, 5)


def test_surplus_goes_back():
    worker = Worker(demand=2, prefetch=1, shards=[1, 2])
    worker.flow.ready += jobs_of(1, 1)
    jobs = jobs_of(2, 4)
    assert worker.receive(2, jobs) == jobs[:2]
    assert worker.given_back == jobs[2:]


def test_trial_job_avoids_lost_job_of_other_shard():
    worker = Worker(demand=5, shards=[1, 2])
    (lost,) = worker.receive(1, jobs_of(1, 1, was_lost=True))
    trial = jobs_of(2, 1, was_lost=True, is_trial=True)
    assert worker.receive(2, trial) == []
    worker.streams[1].release(lost)
    assert worker.receive(2, trial) == trial


def test_drains_only_jobs_of_one_shard():
    worker = Worker(shards=[1, 2])
    unannounced, ready = jobs_of(1, 2)
    (other,) = jobs_of(2, 1)
    worker.streams[1].unannounced.append(unannounced)
    worker.flow.ready += [other, ready]
    assert list(worker.flow.drain_ready(worker.streams[1])) == [unannounced, ready]
    assert list(worker.flow.ready) == [other]
