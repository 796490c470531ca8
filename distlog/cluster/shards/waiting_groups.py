"""On the controller's leader: the unregistered groups that ask to become shards.

Each of them repeats its registration request every second (registration.py).
"""

from typing import NamedTuple

from distlog.base.runtime import Clock
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.contacts import Contacts
from distlog.cluster.shards.links import Origin
from distlog.cluster.shards.plans import group_text
from distlog.cluster.shards.polls import has_data
from distlog.cluster.shards.registration import RegistrationRequest
from distlog.errors import InvalidRequest, Overloaded
from distlog.state.ids import SHARD_COUNT_MAX
from distlog.state.shards.records import is_backup_name
from distlog.state.tables import TERM_JUMP

# A group that has not repeated its request for this long has stopped.
REQUEST_AGE_MAX_S = 5.0
REQUEST_COUNT_MAX = 2 * SHARD_COUNT_MAX


class _Waiting(NamedTuple):
    request: RegistrationRequest
    origin: Origin
    heard_at: float


class WaitingGroups:
    """The newest registration request of each group."""

    def __init__(self, attachment: Attachment, clock: Clock) -> None:
        self._attachment = attachment
        self._clock = clock
        # By cluster id.
        self._by_id: dict[str, _Waiting] = {}

    def clear(self) -> None:
        self._by_id.clear()

    def add(self, origin: Origin, request: RegistrationRequest) -> None:
        """Note a request.  Raises InvalidRequest and Overloaded."""
        info = request.group.info
        is_itself = (info.number, info.cluster_id) == (origin.shard, origin.cluster_id)
        is_related = self._attachment.state.shards.identity.may_continue(request.identity)
        has_foreign_data = request.poll.has_data and not request.group.applied
        if info.number == CONTROLLER or not (is_itself and is_related) or has_foreign_data:
            raise InvalidRequest("shard", "this group cannot become a shard of this cluster")
        self._expire()
        if info.cluster_id not in self._by_id and len(self._by_id) >= REQUEST_COUNT_MAX:
            raise Overloaded("groups that wait to become shards", REQUEST_COUNT_MAX)
        self._by_id[info.cluster_id] = _Waiting(request, origin, self._clock.monotonic())

    def _expire(self) -> None:
        oldest = self._clock.monotonic() - REQUEST_AGE_MAX_S
        self._by_id = {key: each for key, each in self._by_id.items() if each.heard_at >= oldest}

    def current(self) -> list[RegistrationRequest]:
        """Return the requests of the groups that nobody knows to be retired, by number."""
        if not self._by_id:
            return []
        retired = self._retired()
        current = [each.request for key, each in self._by_id.items() if key not in retired]
        return sorted(current, key=lambda each: each.group.info.number)

    def _retired(self) -> dict[str, RegistrationRequest]:
        """Return the requests of the groups that the controller or a caller knows to be retired."""
        self._expire()
        retired_ids = set(self._attachment.state.shards.identity.retired_ids)
        retired_ids.update(*(each.request.identity.retired_ids for each in self._by_id.values()))
        return {key: each.request for key, each in self._by_id.items() if key in retired_ids}

    def successors(self, number: int) -> list[RegistrationRequest]:
        """Return the requests of the new groups that wait to become a data shard."""
        table = self._attachment.state.shards
        return [
            each
            for each in self.current()
            if each.group.info.number == number
            and each.group.is_new
            and not table.is_registered(number, each.group.info.cluster_id)
        ]

    def is_taken_for_controller(self) -> bool:
        """Tell whether data shards call this group as the successor of their controller.

        Call this only while the group's own metadata lists no shards.
        """
        callers = [each for each in self.current() if each.identity.founder_id]
        if all(map(self._follows_this_group, callers)):
            return False
        # A wrong --first-shard must not stop a cluster that has never had shards.
        replica = self._attachment.replica
        return replica.raft.term >= TERM_JUMP or not has_data(replica.state_machine)

    def newer_group(self, contacts: Contacts) -> str | None:
        """Describe a group that has had later metadata than the controller; None if none calls."""
        table = self._attachment.state.shards
        for each in self._unlisted():
            info = each.group.info
            if contacts.is_in_sync(info.number):
                continue
            listed = table.by_number.get(info.number)
            # The versions alone cannot tell, because a controller that was rolled back may have
            # reused version numbers since.
            if listed is None or is_backup_name(listed.cluster_id) or each.version >= table.version:
                return f"{group_text(info)}, which calls as shard {info.number},"
        return None

    def former_groups(self) -> dict[int, str]:
        """Describe the retired and the unlisted groups that call shard 0, by shard number."""
        requests = (*self._retired().values(), *self._unlisted())
        return {each.group.info.number: group_text(each.group.info) for each in requests}

    def _unlisted(self) -> list[RegistrationRequest]:
        """Return the requests of groups that claim to be registered shards, but are not listed."""
        table = self._attachment.state.shards
        return [
            each
            for each in self.current()
            if not each.group.is_new
            and not table.is_registered(each.group.info.number, each.group.info.cluster_id)
            and not self._is_foreign(each)
        ]

    def _follows_this_group(self, request: RegistrationRequest) -> bool:
        origin = self._by_id[request.group.info.cluster_id].origin
        return origin.controller_id == self._attachment.replica.configuration.cluster_id

    def _is_foreign(self, request: RegistrationRequest) -> bool:
        """Tell whether a group belongs to another cluster, such as the copy in a drill."""
        replica = self._attachment.replica
        was_own = replica.configuration.cluster_id in request.identity.retired_ids
        if was_own or self._follows_this_group(request):
            return False
        is_later = request.controller_epoch > replica.raft.term // TERM_JUMP
        return is_later or not replica.state_machine.shards.by_number
