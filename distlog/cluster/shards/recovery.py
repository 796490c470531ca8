"""On the leader of shard 0: collects registration requests, and replaces and removes shards.

    refused group -- Petition, each second --> plan (plans.py) -> the operator agrees
                  -> one command (state/kinds/replacing.py) -> the group's next poll succeeds

Before that command nothing has changed, and after it the metadata records do the rest.  So `distlog
shard replace` may be interrupted and repeated at any time.

On the leader of any shard, it also finds out whether that group itself was replaced.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from distlog.base.runtime import Clock
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.maintenance.job import Job
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Links, Origin, ShardView
from distlog.cluster.shards.merging import WaitingGroup
from distlog.cluster.shards.plans import (
    RECOVER_FIRST,
    RETRY_DELAY_S,
    Plan,
    group_text,
    no_group_waits,
    plan_controller,
    plan_data_shard,
)
from distlog.cluster.shards.polls import own_info
from distlog.cluster.shards.publisher import SILENCE_S, MetadataPublisher, ShardReport
from distlog.cluster.shards.registration import REGISTER, RegistrationClient, RegistrationRequest
from distlog.cluster.shards.usage import Usage
from distlog.cluster.writes import Writes
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    ShardUnavailable,
)
from distlog.state.commands import RemoveShard, ReplaceShards
from distlog.state.ids import SHARD_COUNT_MAX
from distlog.state.shards.records import is_backup_name
from distlog.state.shards.table import replaced_key

logger = logging.getLogger("distlog.consensus.shards")

# A group that has not repeated its registration request for this long has stopped.
REQUEST_AGE_MAX_S = 5.0
REQUEST_COUNT_MAX = 2 * SHARD_COUNT_MAX
# How long a call waits for an accepted group to apply its metadata records.
ACCEPTANCE_WAIT_S = 3.0
# How often a group without polls asks other shards whether it was replaced.
INQUIRY_INTERVAL_S = 2.0


class ShardStatus(NamedTuple):
    """A row of `distlog shard list`.  `ShardSummary` in log.proto explains the fields."""

    number: int
    cluster_id: str
    state: str
    problem: str
    view: ShardView
    partition_count: int
    size: int | None
    usage: Usage
    orders_behind: int = 0
    differing_flags: tuple[str, ...] = ()


class ReplaceResult(NamedTuple):
    # The group that is the shard, or would become it.
    cluster_id: str
    is_done: bool
    plan: Plan | None


class ShardRecovery:
    """Serves `distlog shard`."""

    def __init__(
        self,
        attachment: Attachment,
        writes: Writes,
        links: Links,
        clock: Clock,
        publisher: MetadataPublisher,
        registration: RegistrationClient,
        own_usage: Callable[[], Usage],
    ) -> None:
        self._own_usage = own_usage
        self._attachment = attachment
        self._writes = writes
        self._links = links
        self._clock = clock
        self._publisher = publisher
        self._registration = registration
        # Cluster id -> the time of the group's last registration request, and that registration
        # request.
        self._requests: dict[str, tuple[float, RegistrationRequest]] = {}
        self._inquiry = Job(clock, INQUIRY_INTERVAL_S)
        links.serve(REGISTER, self._take_request, is_open=True)

    def tick(self) -> None:
        """Call it while this node leads one of several shards."""
        self._inquiry.tick(self._inquire)

    def stop(self) -> None:
        self._inquiry.stop()
        self._requests.clear()

    async def _inquire(self) -> None:
        for shard in self._shards_to_ask():
            with suppress(DistlogError):
                await self._registration.ask_identity(shard)

    def _shards_to_ask(self) -> list[int]:
        """Return the shards that may know that this group was retired."""
        if not self._attachment.is_leader:
            return []
        table = self._attachment.state.shards
        if table.is_data_shard and self._links.problem(CONTROLLER):
            return sorted(table.by_number.keys() - {CONTROLLER, table.number})
        reports = self._publisher.reports().items()
        return [shard for shard, report in reports if report.is_silent or report.size is None]

    # --- Registration requests -------------------------------------------------------------------

    async def _take_request(self, origin: Origin, request: RegistrationRequest) -> None:
        info = request.group.info
        is_itself = (info.number, info.cluster_id) == (origin.shard, origin.cluster_id)
        is_related = self._attachment.state.shards.identity.may_continue(request.identity)
        has_foreign_data = request.poll.has_data and not request.group.applied
        if not (info.number != CONTROLLER and is_itself and is_related) or has_foreign_data:
            raise InvalidRequest("shard", "this group cannot become a shard of this cluster")
        self._expire()
        if info.cluster_id not in self._requests and len(self._requests) >= REQUEST_COUNT_MAX:
            raise Overloaded("groups that wait to become shards", REQUEST_COUNT_MAX)
        self._requests[info.cluster_id] = self._clock.monotonic(), request

    def _expire(self) -> None:
        oldest = self._clock.monotonic() - REQUEST_AGE_MAX_S
        self._requests = {key: each for key, each in self._requests.items() if each[0] >= oldest}

    def _current_requests(self) -> list[RegistrationRequest]:
        """Return the requests of the groups that nobody knows to be retired, by number."""
        self._expire()
        requests = [each for _, each in self._requests.values()]
        retired = set(self._attachment.state.shards.identity.retired_ids)
        retired.update(*(each.identity.retired_ids for each in requests))
        current = [each for each in requests if each.group.info.cluster_id not in retired]
        return sorted(current, key=lambda each: each.group.info.number)

    def successors(self, number: int) -> list[RegistrationRequest]:
        """Return the registration requests of the new groups that wait to become a data shard."""
        table = self._attachment.state.shards
        return [
            each
            for each in self._current_requests()
            if each.group.info.number == number
            and each.group.is_new
            and not table.is_registered(number, each.group.info.cluster_id)
        ]

    # --- Shard 0 itself --------------------------------------------------------------------------

    @property
    def is_unaccepted(self) -> bool:
        """Tell whether this group has yet to become the shard 0 of the shards that it has."""
        table = self._attachment.state.shards
        if not table.by_number:
            # The state is empty, or older than the first shard.
            return any(each.identity.founder_id for each in self._current_requests())
        return not table.is_registered(
            CONTROLLER, self._attachment.replica.configuration.cluster_id
        )

    @property
    def _awaited_backup(self) -> str:
        """The backup that shard 0 was restored from, while no other shard calls; otherwise ""."""
        own = self._attachment.state.shards.by_number.get(CONTROLLER)
        if own is None or not is_backup_name(own.cluster_id) or self._current_requests():
            return ""
        return own.cluster_id

    @property
    def frozen_because(self) -> str:
        """Why shard 0 must not change the cluster metadata, with the remedy; otherwise ""."""
        if backup := self._awaited_backup:
            return (
                f"shard 0 was restored from the backup {backup}, and no other shard has called "
                "it: start the other shards from that backup. Only if they have kept their data, "
                "check their --first-shard, and run `distlog shard replace 0`"
            )
        if self.is_unaccepted:
            return (
                "shard 0 has begun a new history, and other shards may have newer topics and "
                "rules: run `distlog shard replace 0`"
            )
        if self._publisher.is_rolled_back or self._has_lost_shard():
            return _rolled_back(0)
        return ""

    def _has_lost_shard(self) -> bool:
        """Tell whether a group that shard 0 does not list has had later metadata than it knows."""
        table = self._attachment.state.shards
        for each in self._current_requests():
            info = each.group.info
            if each.group.is_new or table.is_registered(info.number, info.cluster_id):
                continue
            registered = table.by_number.get(info.number)
            # The versions alone cannot tell, because shard 0 may have counted on since.
            if (
                registered is None
                or is_backup_name(registered.cluster_id)
                or each.version >= table.version
            ):
                return True
        return False

    # --- The commands ----------------------------------------------------------------------------

    def overview(self) -> list[ShardStatus]:
        """Describe all shards, by number."""
        self._attachment.require_leadership()
        state = self._attachment.state
        counts = Counter(each.shard for each in state.topic_table.partitions_by_name.values())
        first = ShardStatus(
            0,
            self._attachment.replica.configuration.cluster_id,
            *self._own_condition(),
            view=self._links.view(CONTROLLER),
            partition_count=counts[0],
            size=sum(each.size for each in state.partitions()),
            usage=self._own_usage(),
        )
        further = [
            ShardStatus(
                number,
                state.shards.by_number[number].cluster_id,
                *self._condition(number, report),
                view=self._links.view(number),
                partition_count=counts[number],
                size=report.size,
                usage=report.usage,
                orders_behind=report.metadata_lag,
                differing_flags=report.differing_flags,
            )
            for number, report in self._publisher.reports().items()
        ]
        return [first, *further]

    def _own_condition(self) -> tuple[str, str]:
        if problem := self.frozen_because:
            needs_command = self.is_unaccepted and not self._awaited_backup
            return "unaccepted" if needs_command else "stuck", problem
        return "ok", ""

    def _condition(self, number: int, report: ShardReport) -> tuple[str, str]:
        """Return the state of a data shard, and its problem."""
        is_led = bool(self._links.view(number).leader_id)
        callers = [each.group.info.number for each in self._current_requests()]
        if self.frozen_because and number in callers:
            return "stuck", "it waits for `distlog shard replace 0`"
        if not is_led and (requests := self.successors(number)):
            names = " and ".join(group_text(each.group.info) for each in requests)
            return "unaccepted", f"{names} would take its place"
        missed = ""
        if report.is_log_full:
            missed += "; its metadata log is full"
        if report.lacks_rights:
            missed += "; it lacks a change of users or rules"
        if report.is_silent or not is_led:
            return "silent", (self._links.problem(number) or "it fetches no metadata") + missed
        if self._publisher.has_rolled_back(number):
            return "stuck", _rolled_back(number)
        return ("stuck", report.problem + missed) if report.problem else ("ok", "")

    async def remove(self, number: int) -> bool:
        """Remove a shard without partitions, and tell whether it existed."""
        self._attachment.require_leadership()
        has_existed = number in self._attachment.state.shards.metadata_logs
        if has_existed or number == CONTROLLER:
            await self._writes.execute(lambda: RemoveShard(number))
            logger.info("removed a shard shard=%d", number)
            await self._publisher.spread()
        return has_existed

    async def replace(self, number: int, plan_id: str) -> ReplaceResult:
        """Plan to replace a shard.  With the id of that plan, execute it, and wait for the groups.

        Raises InvalidRequest, ShardUnavailable, and the errors of a write.
        """
        if (
            number != CONTROLLER
            and self._attachment.is_leader
            and self._links.view(number).leader_id
        ):
            # The view may still show a leader that has just died.
            try:
                await self._registration.ask_identity(number)
            except OutcomeUnknown as error:
                raise ShardUnavailable(error.cause, RETRY_DELAY_S, shard=number) from None
        self._attachment.require_leadership()
        own_id = self._attachment.replica.configuration.cluster_id
        plan = self._plan_data_shard(number) if number != CONTROLLER else self._plan_controller()
        if plan is not None and not plan_id:
            cluster_id = (
                plan.replacement.groups[0].info.cluster_id if number != CONTROLLER else own_id
            )
            return ReplaceResult(cluster_id, False, plan)
        if plan is not None:
            if plan_id != plan.plan_id:
                raise InvalidRequest("plan_id", "the plan has changed: run the command again")
            await self._writes.execute(lambda: ReplaceShards(plan.replacement))
            logger.info("replaced a shard shard=%d effects=%r", number, " ".join(plan.effects))
        table = self._attachment.state.shards
        cluster_id = table.by_number[number].cluster_id if number != CONTROLLER else own_id
        for shard in [number] if number != CONTROLLER else list(table.metadata_logs):
            await self._publisher.confirm_applied(replaced_key(shard), ACCEPTANCE_WAIT_S)
        await self._publisher.spread()
        return ReplaceResult(cluster_id, True, plan)

    def _plan_controller(self) -> Plan | None:
        """Return None if this group is shard 0 already."""
        state = self._attachment.state
        if self.is_unaccepted:
            info = own_info(CONTROLLER, self._attachment.replica, self._links)
            return plan_controller(state, info, self._checked(self._current_requests()))
        self._require_sound()
        if not state.shards.by_number:
            problem = "no data shard has called it: check --first-shard on their nodes"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=CONTROLLER)
        for shard, report in self._publisher.reports().items():
            # Only a poll shows that shard 0 was not rolled back.
            if report.size is None and not report.is_silent:
                raise no_group_waits(shard)
        return None

    def _plan_data_shard(self, number: int) -> Plan | None:
        """Return None if the shard's group runs, and no other group waits."""
        self._require_sound()
        report = self._publisher.reports().get(number)
        if report is None:
            raise InvalidRequest("shard", f"there is no shard {number}: see `distlog shard list`")
        leader_id = self._links.view(number).leader_id
        groups = self._checked(self.successors(number))
        if not groups:
            if self._publisher.has_rolled_back(number):
                raise InvalidRequest("shard", _rolled_back(number))
            if not leader_id or report.is_silent:
                raise no_group_waits(number)
            return None
        if leader_id:
            problem = (
                f"the old group of shard {number} runs, led by {leader_id}: stop one of the two"
            )
            raise InvalidRequest("shard", problem)
        if not report.is_silent:
            problem = f"its old group has been silent for less than {SILENCE_S:g} s"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=number)
        return plan_data_shard(self._attachment.state, groups[0])

    def _require_sound(self) -> None:
        if problem := self.frozen_because:
            raise InvalidRequest("shard", problem)

    def _checked(self, requests: Sequence[RegistrationRequest]) -> list[WaitingGroup]:
        """Raise unless each shard has one group, whose flags and version fit."""
        by_number: dict[int, RegistrationRequest] = {}
        for each in requests:
            info = each.group.info
            rival = by_number.setdefault(info.number, each)
            if rival is not each:
                problem = (
                    f"both {group_text(rival.group.info)} and {group_text(info)} want to be shard "
                    f"{info.number}: stop one of the two"
                )
                raise InvalidRequest("shard", problem)
            self._publisher.require_alike(each.poll)
        return [WaitingGroup(each, self._registration.schema_uploads) for each in requests]


def _rolled_back(number: int) -> str:
    return (
        f"shard {number} was rolled back to an earlier state: {RECOVER_FIRST.format(number=number)}"
    )
