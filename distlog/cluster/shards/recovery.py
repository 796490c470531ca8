"""On the leader of shard 0: lists, replaces and removes shards.

    refused group -- registration request, each second --> plan (plans.py) -> the operator agrees
                  -> one command (state/kinds/replacing.py) -> the group's next poll succeeds

Before that command nothing has changed, and after it the metadata records do the rest.  So `distlog
shard replace` may be interrupted and repeated at any time.

On the leader of any shard, it also finds out whether that group itself was replaced.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from distlog.base.display import count_text
from distlog.base.runtime import Clock
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tasks import Tasks
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.rounds import Job
from distlog.cluster.shards.contacts import SILENCE_S, ShardReport
from distlog.cluster.shards.gate import ShardGate
from distlog.cluster.shards.holdings import Holdings, holdings_of
from distlog.cluster.shards.links import Links, Method, Origin, ShardView
from distlog.cluster.shards.merging import WaitingGroup
from distlog.cluster.shards.plans import (
    RETRY_DELAY_S,
    Plan,
    consent_needed,
    group_text,
    no_group_waits,
    plan_controller,
    plan_data_shard,
)
from distlog.cluster.shards.polls import own_info
from distlog.cluster.shards.publisher import MetadataPublisher
from distlog.cluster.shards.registration import REGISTER, RegistrationClient, RegistrationRequest
from distlog.cluster.shards.states import (
    RECOVER_FIRST,
    RECOVER_WITH_CONTROLLER,
    ShardState,
    message_of,
    rule_of,
)
from distlog.cluster.shards.usage import Usage
from distlog.cluster.writes import Writes
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    OutcomeUnknown,
    ShardUnavailable,
)
from distlog.state.commands import DiscardStale, RemoveShard, ReplaceShards
from distlog.state.moves.repair import stale_copies
from distlog.state.shards.table import replaced_key
from distlog.state.tables import State

logger = logging.getLogger("distlog.consensus.shards")

# How long a call waits for an accepted group to apply its metadata records.
ACCEPTANCE_WAIT_S = 3.0
# While polls fail or do not arrive, a group asks other shards this often whether it was replaced.
INQUIRY_INTERVAL_S = 2.0
CALL_TIMEOUT_S = 2.0

ASK_HOLDINGS = Method("Holdings", type(None), Holdings)
# Returns the number of the discarded copies.
DISCARD = Method("DiscardStale", type(None), int)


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
    is_draining: bool = False


class OldGroups(NamedTuple):
    """The groups that a plan retires, and the addresses at which their nodes may still run."""

    cluster_ids: tuple[str, ...] = ()
    client_addresses: tuple[str, ...] = ()


class ReplaceResult(NamedTuple):
    # The group that is the shard, or would become it.
    cluster_id: str
    is_done: bool
    plan: Plan | None
    # Set only if there is a plan that has not been executed.
    old_groups: OldGroups = OldGroups()


class ShardRecovery:
    """Serves `distlog shard`."""

    def __init__(
        self,
        tasks: Tasks,
        attachment: Attachment,
        writes: Writes,
        links: Links,
        clock: Clock,
        gate: ShardGate,
        publisher: MetadataPublisher,
        registration: RegistrationClient,
        own_usage: Callable[[], Usage],
    ) -> None:
        self._own_usage = own_usage
        self._attachment = attachment
        self._writes = writes
        self._links = links
        self._own = gate.own
        self._contacts = gate.contacts
        self._waiting = gate.waiting
        self._publisher = publisher
        self._registration = registration
        self._inquiry = Job(tasks, clock, INQUIRY_INTERVAL_S)
        links.serve(REGISTER, self._take_request, is_open=True)
        links.serve(ASK_HOLDINGS, self._answer_holdings)
        links.serve(DISCARD, self._discard_own)

    def tick(self) -> None:
        """Call it while this node leads one of several shards."""
        self._inquiry.tick(self._inquire)

    async def _inquire(self) -> None:
        for shard in self._shards_to_ask():
            with suppress(DistlogError):
                await self._registration.ask_identity(shard)

    def _shards_to_ask(self) -> list[int]:
        """Return the shards that may know that this group was retired."""
        if not self._attachment.is_leader:
            return []
        table = self._attachment.state.shards
        # If the controller refuses the polls, it may have been rolled back, and have forgotten that
        # this group was replaced.  The other data shards would still know.
        if table.is_data_shard and (self._links.problem(CONTROLLER) or self._own.stall):
            return sorted(table.by_number.keys() - {CONTROLLER, table.number})
        reports = self._contacts.reports().items()
        return [shard for shard, report in reports if report.is_silent or not report.has_polled]

    async def _take_request(self, origin: Origin, request: RegistrationRequest) -> None:
        self._waiting.add(origin, request)
        self._own.update()

    async def _answer_holdings(self, _origin: Origin, _request: None) -> Holdings:
        await self._attachment.replica.reads.wait()
        if not self._own.serves_clients:
            raise InvalidRequest("shard", self._own.message)
        return holdings_of(self._attachment.state)

    async def _discard_own(self, origin: Origin, _request: None) -> int:
        if origin.shard != CONTROLLER:
            raise InvalidRequest("shard", "only shard 0 can ask a shard to discard its copies")
        await self._attachment.replica.reads.wait()
        count = len(stale_copies(self._attachment.state))
        if count:
            await self._writes.execute(DiscardStale)
            logger.info("discarded stale copies count=%d", count)
        return count

    # --- The commands ----------------------------------------------------------------------------

    def overview(self) -> list[ShardStatus]:
        """Describe all shards, by number."""
        self._attachment.require_leadership()
        state = self._attachment.state
        counts = Counter(each.shard for each in state.topic_table.partitions_by_name.values())
        first = ShardStatus(
            0,
            self._attachment.replica.configuration.cluster_id,
            rule_of(CONTROLLER, self._own.state).listed_as,
            self._own.message,
            view=self._links.view(CONTROLLER),
            partition_count=counts[0],
            size=sum(each.size for each in state.partitions()),
            usage=self._own_usage(),
            is_draining=CONTROLLER in state.moves.draining,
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
                differing_flags=self._differing_flags(number),
                is_draining=number in state.moves.draining,
            )
            for number, report in self._contacts.reports().items()
        ]
        return [first, *further]

    def _differing_flags(self, number: int) -> tuple[str, ...]:
        poll = self._contacts.of(number).poll
        return self._publisher.differing_flags(poll) if poll else ()

    def _condition(self, number: int, report: ShardReport) -> tuple[str, str]:
        """Return the listed state of a data shard, and its problem.

        The states are those of `ShardSummary` in log.proto, and each has several causes:

            unaccepted   a new group waits for `distlog shard replace`
            silent       the shard has no leader, has stopped polling, or is VERIFYING or RETIRED
            stuck        the shard runs, but waits for a new controller, has lost moved partitions,
                         or is STALLED or DIVERGED
        """
        is_led = bool(self._links.view(number).leader_id)
        callers = [each.group.info.number for each in self._waiting.current()]
        if not self._own.changes_metadata and number in callers:
            return "stuck", "it waits for `distlog shard replace 0`"
        if not is_led and (requests := self._waiting.successors(number)):
            names = " and ".join(group_text(each.group.info) for each in requests)
            return "unaccepted", f"{names} would take its place"
        # Blame the caller only if shard 0 has verified its history.  Until then, shard 0 itself may
        # run on old disks.
        if (
            not is_led
            and self._own.serves_clients
            and (group := self._waiting.former_groups().get(number))
        ):
            advice = RECOVER_FIRST.format(number=number)
            return "silent", f"{group} has called in its place. If it runs on old disks, {advice}"
        missed = ""
        if report.is_log_full:
            missed += "; its metadata log is full"
        if report.has_stale_acls:
            missed += "; it is missing a change of users or ACL rules"
        if report.is_silent or not is_led:
            return "silent", (self._links.problem(number) or "it fetches no metadata") + missed
        listed_as = rule_of(number, report.state).listed_as
        if listed_as == "ok" and report.usage.offline_count and not report.metadata_lag:
            lost = count_text(report.usage.offline_count, "moved partition")
            return "stuck", f"it has lost {lost}: {RECOVER_FIRST.format(number=number)}"
        if listed_as == "ok":
            return listed_as, ""
        return listed_as, message_of(number, report.state, cause=report.problem) + missed

    async def remove(self, number: int) -> bool:
        """Remove a shard without partitions, and tell whether it existed."""
        self._attachment.require_leadership()
        has_existed = number in self._attachment.state.shards.metadata_logs
        if has_existed or number == CONTROLLER:
            await self._writes.execute(lambda: RemoveShard(number))
            logger.info("removed a shard shard=%d", number)
            await self._contacts.await_propagation()
        return has_existed

    async def discard_stale(self, number: int) -> int:
        """Delete a shard's stale copies, and return their number."""
        shards = self.overview()
        if number not in [each.number for each in shards]:
            raise _no_shard(number)
        for each in shards:
            if each.number != number and each.state != "ok":
                problem = (
                    f"shard {each.number} is {each.state}, so a stale copy may be the last one of "
                    "its partition: see `distlog shard list`"
                )
                raise InvalidRequest("shard", problem)
        return await self._links.call(number, DISCARD, None, CALL_TIMEOUT_S)

    async def replace(
        self, number: int, plan_id: str, *, allows_empty: bool = False
    ) -> ReplaceResult:
        """Plan the replacement of a shard, or execute that plan and wait for the groups.

        Args:
            plan_id: "" to get the plan, or the id of that plan to execute it.
            allows_empty: Whether moved partitions of which no shard has a copy may start empty.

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
        others = await self._holdings_beside(number)
        self._attachment.require_leadership()
        own_id = self._attachment.replica.configuration.cluster_id
        is_controller = number == CONTROLLER
        plan = self._plan_controller() if is_controller else self._plan_data_shard(number, others)
        if plan is not None and not plan_id:
            cluster_id = (
                plan.replacement.groups[0].info.cluster_id if number != CONTROLLER else own_id
            )
            return ReplaceResult(cluster_id, False, plan, self._old_groups(plan))
        if plan is not None:
            if plan_id != plan.plan_id:
                raise InvalidRequest("plan_id", "the plan has changed: run the command again")
            if plan.missing and not allows_empty:
                raise consent_needed(plan)
            await self._writes.execute(lambda: ReplaceShards(plan.replacement, plan.repair))
            logger.info("replaced a shard shard=%d effects=%r", number, " ".join(plan.effects))
        table = self._attachment.state.shards
        cluster_id = table.by_number[number].cluster_id if number != CONTROLLER else own_id
        for shard in [number] if number != CONTROLLER else list(table.metadata_logs):
            await self._contacts.confirm_applied(replaced_key(shard), ACCEPTANCE_WAIT_S)
        await self._contacts.await_propagation()
        return ReplaceResult(cluster_id, True, plan)

    async def _holdings_beside(self, number: int) -> dict[int, Holdings]:
        """Ask the other data shards for their copies, if a data shard is replaced after a move."""
        self._attachment.require_leadership()
        if number == CONTROLLER or self._attachment.state.moves.last is None:
            return {}
        answers = {}

        async def ask(shard: int) -> None:
            with suppress(DistlogError):
                answers[shard] = await self._links.call(shard, ASK_HOLDINGS, None, CALL_TIMEOUT_S)

        shards = self._attachment.state.shards.metadata_logs.keys() - {number}
        await asyncio.gather(*map(ask, sorted(shards)))
        move = self._attachment.state.moves.last
        # A shard that is behind may be about to delete its copy.
        return {key: each for key, each in answers.items() if move and each.step == move.step}

    def _old_groups(self, plan: Plan) -> OldGroups:
        replacement = plan.replacement
        retired = replacement.expected.retired_ids
        cluster_ids = [each for each in replacement.identity.retired_ids if each not in retired]
        addresses = self._links.client_addresses()
        addresses += [each for request in self._waiting.current() for each in request.addresses]
        return OldGroups(tuple(cluster_ids), tuple(dict.fromkeys(addresses)))

    def _plan_controller(self) -> Plan | None:
        """Return None if this group is shard 0 already."""
        state = self._attachment.state
        if self._own.state in (ShardState.RESTORED, ShardState.RECOVERED):
            info = own_info(CONTROLLER, self._attachment.replica, self._links)
            groups = self._checked(self._waiting.current())
            for group in groups:
                _require_history(state, group)
            return plan_controller(state, info, groups, self._waiting.former_groups())
        self._require_sound()
        if not state.shards.by_number:
            problem = "no data shard has called it: check --first-shard on their nodes"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=CONTROLLER)
        for shard, report in self._contacts.reports().items():
            # Only a poll shows that shard 0 was not rolled back.
            if not report.has_polled and not report.is_silent:
                raise no_group_waits(shard, self._waiting.former_groups())
        return None

    def _plan_data_shard(self, number: int, others: dict[int, Holdings]) -> Plan | None:
        """Return None if the shard's group runs, and no other group waits."""
        self._require_sound()
        report = self._contacts.reports().get(number)
        if report is None:
            raise _no_shard(number)
        groups = self._checked(self._waiting.successors(number))
        if not groups:
            if report.is_silent or not self._links.view(number).leader_id:
                raise no_group_waits(number, self._waiting.former_groups())
            if report.state is ShardState.DIVERGED:
                raise InvalidRequest("shard", message_of(number, report.state))
            return None
        for node_id in self._links.answering(number):
            problem = (
                f"the old group of shard {number} runs on {node_id}: stop one of the two groups"
            )
            raise InvalidRequest("shard", problem)
        if not report.is_silent:
            problem = f"its old group has been silent for less than {SILENCE_S:g} s"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=number)
        return plan_data_shard(self._attachment.state, groups[0], others)

    def _require_sound(self) -> None:
        if not self._own.changes_metadata:
            raise InvalidRequest("shard", self._own.message)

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


def _no_shard(number: int) -> InvalidRequest:
    return InvalidRequest("shard", f"there is no shard {number}: see `distlog shard list`")


def _require_history(state: State, group: WaitingGroup) -> None:
    """Raise InvalidRequest if a running group was rolled back too.

    The group may not know that, because no controller has answered its polls.
    """
    log = state.shards.metadata_logs.get(group.number)
    lacks_records = log is not None and group.registrant.applied < log.truncated
    is_behind = lacks_records and not group.has_other_history(state)
    is_fenced = group.request.poll.state is ShardState.DIVERGED
    if not group.registrant.is_new and (is_behind or is_fenced):
        problem = f"shard {group.number} was rolled back to an earlier state, too: "
        raise InvalidRequest("shard", problem + RECOVER_WITH_CONTROLLER.format(number=group.number))
