"""A member's safe offset stays behind results that are unacknowledged, or have failed."""

import math

import pytest

from distlog import TopicPartition
from distlog.client.groups.progress import HeldPartition, MemberProgress
from distlog.client.groups.results import GroupResults
from distlog.client.results.backlog import UnacknowledgedRecords
from distlog.errors import OutcomeUnknown, TopicNotFound

REFUSAL = TopicNotFound("results")
OUTAGE = OutcomeUnknown("the leader has died")


class FakeProducer:
    """Holds each record until the test acknowledges it, or lets it fail."""

    def __init__(self, backlog):
        self._backlog = backlog
        self._serials = []
        backlog.producers.append(self)

    @property
    def oldest_serial(self):
        return min(self._serials, default=math.inf)

    def produce(self):
        self._serials.append(self._backlog.next_serial())

    def acknowledge(self):
        del self._serials[0]

    def fail(self, error):
        self._backlog.lose(self._serials[:1], error, 0, is_stop=False)
        del self._serials[0]


class Member:
    """Plays the program and the session of a member with one partition."""

    def __init__(self, *, auto_commit=True):
        backlog = UnacknowledgedRecords()
        self.producer = FakeProducer(backlog)
        self.held = HeldPartition(TopicPartition("t", 0), reader=None, position=0, committed=0)
        progress = MemberProgress(auto_commit=auto_commit)
        progress.held[self.held.partition] = self.held
        self.results = GroupResults(backlog, progress, "g")

    @property
    def safe_offset(self):
        return self.results.safe_offset(self.held)

    def end_input(self):
        self.results.end_input(self.held, self.held.position)
        self.held.position += 1

    def check(self):
        self.results.check(put_back=lambda: None, rewind=self._rewind, may_repeat=True)

    def _rewind(self, held, offset):
        held.position = offset


async def test_safe_offset_follows_acknowledgements():
    member = Member()
    member.end_input()
    for _ in range(2):
        member.producer.produce()
        member.end_input()
    for safe_offset in 1, 2:
        assert member.safe_offset == safe_offset
        assert member.results.has_pending_inputs()
        member.producer.acknowledge()
    assert member.safe_offset == 3
    assert not member.results.has_pending_inputs()


async def test_later_record_holds_no_input_back():
    member = Member()
    member.end_input()
    member.producer.produce()
    assert member.safe_offset == 1


async def test_only_automatic_commits_keep_inputs():
    member = Member(auto_commit=False)
    member.producer.produce()
    member.end_input()
    assert member.safe_offset == 1


@pytest.mark.parametrize("error", [REFUSAL, OUTAGE], ids=["refusal", "outage"])
async def test_late_failure_rewinds_once(error, caplog):
    member = Member()
    member.end_input()
    member.producer.produce()
    member.end_input()
    member.end_input()
    member.producer.fail(error)
    assert member.safe_offset == 1
    for _ in range(2):
        member.check()
        assert member.held.position == 1
        assert not member.results.has_new_losses
    (warning,) = caplog.records
    assert warning.name == "distlog.client.group_session"


async def test_close_warns_of_uncommitted_inputs(caplog):
    member = Member()
    member.producer.produce()
    member.end_input()
    member.results.close()
    assert "closes without committing its last records" in caplog.text
