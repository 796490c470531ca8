"""The replicated access policy and users.

A node reads them locally, changes them through Raft, and notifies listeners of changes.

Like topics, the policy and the users are part of the state machine.  So nodes that have applied the
same entries agree on them.  A node that has just started, or was cut off, may have a stale copy.
`catch_up` waits until the node has applied all writes acknowledged before the call.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from distlog.base.levels import PROTECTION_LEVEL
from distlog.base.listeners import Listeners
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.replica.replica import Replica
from distlog.cluster.replica.staleness import STALE
from distlog.security.passwords import Mechanism
from distlog.security.policy import NO_POLICY, Policy, Rule
from distlog.security.users import StoredUser
from distlog.state.commands import ChangePolicy, Command, Protect, RemoveUser, SetUser
from distlog.state.machine import StateMachine
from distlog.state.results import PolicyChanged


class ReplicatedPolicy:
    """The access policy of the cluster, on one node."""

    def __init__(
        self,
        execute: Callable[[Callable[[], Command]], Awaitable[Any]],
        catch_up: Callable[[], Awaitable[None]],
        delegate: Callable[[Command], Awaitable[object]],
    ) -> None:
        """Begin with an empty policy, until `attach`.

        Args:
            execute: Proposes the command that its argument builds, and returns the result.
            catch_up: Waits until this node has applied all writes acknowledged before the call.
                Raises NoLeader.
            delegate: Runs a command on the leader, from any node.
        """
        self._delegate = delegate
        self._execute = execute
        self._catch_up = catch_up
        self._state: StateMachine | None = None
        # Whether `catch_up` has succeeded since the start of this process.
        self.has_caught_up = False
        # Whether this node was a member in the first state of this process.  The node then has all
        # rules and users from before it joined.
        self.began_as_member = False
        # Whether this node hears a leader, but lags too far (staleness.py).
        self.is_stale = False
        # Whether this node's shard must let no client in, and why (cluster/shards/states.py).
        self.is_closed = False
        self.closed_because = ""
        # Notified on the event loop whenever this node's policy, `can_protect`, `is_stale` or
        # `is_closed` may have changed, and when the node has first caught up.
        self.changed: Listeners[[]] = Listeners()

    @property
    def current(self) -> Policy:
        """The policy as this node has applied it."""
        return NO_POLICY if self._state is None else self._state.policy

    @property
    def is_protected(self) -> bool:
        """Whether a node has had a policy file since an operator last opened the cluster."""
        return self._state is not None and self._state.is_protected

    @property
    def can_protect(self) -> bool:
        """Whether `protect` would change something, and the cluster's level allows it."""
        state = self._state
        return state is not None and state.level >= PROTECTION_LEVEL and not state.is_protected

    async def catch_up(self) -> None:
        """Wait until this node has applied all writes acknowledged before the call.

        Raises NoLeader.  The caller sets the timeout.
        """
        if self.is_stale:
            # Waiting would only keep the client from trying another node.
            raise no_leader(STALE)
        await self._catch_up()
        if not self.has_caught_up:
            self.has_caught_up = True
            self.changed.notify()

    def set_stale(self, is_stale: bool) -> None:
        self.is_stale = is_stale
        self.changed.notify()

    def set_closed(self, because: str | None) -> None:
        """Let no client in, for this reason.  None ends that."""
        if (because or "") != self.closed_because:
            self.is_closed = because is not None
            self.closed_because = because or ""
            self.changed.notify()

    def attach(self, replica: Replica) -> None:
        """Follow the state of a new replica."""
        state = replica.state_machine
        if self._state is None:
            self.began_as_member = replica.has_joined
        else:
            self._state.policy_changed.remove(self.changed.notify)
            self._state.level_raised.remove(self.changed.notify)
        self._state = state
        state.policy_changed.append(self.changed.notify)
        state.level_raised.append(self.changed.notify)
        self.changed.notify()

    async def change(
        self, added: Sequence[Rule], removed: Sequence[Rule], *, may_open: bool = False
    ) -> PolicyChanged:
        """Add some rules and then remove others, atomically.

        Raises InvalidRequest, NotLeader, NoLeader, ShuttingDown, and OutcomeUnknown if the policy
        may have changed.  Safe to retry.
        """
        command = ChangePolicy(tuple(added), tuple(removed), may_open)
        changed: PolicyChanged = await self._execute(lambda: command)
        return changed

    async def change_by_leader(self, added: Sequence[Rule], removed: Sequence[Rule]) -> None:
        """Change the policy through the leader, from any node.

        Raises the errors of `change`, and OutcomeUnknown if the leader changes.
        """
        await self._delegate(ChangePolicy(tuple(added), tuple(removed)))

    async def protect(self) -> None:
        """Store that this node has a policy file.  Raises the errors of `change_by_leader`."""
        await self._delegate(Protect())


# --- Users ----------------------------------------------------------------------------------------
#
# Users are read, changed and watched in the same way as the policy.


class ReplicatedUsers:
    """The users of the cluster, on one node."""

    def __init__(
        self,
        execute: Callable[[Callable[[], Command]], Awaitable[Any]],
        catch_up: Callable[[], Awaitable[None]],
    ) -> None:
        """The parameters are those of `ReplicatedPolicy`."""
        self._execute = execute
        self.catch_up = catch_up
        self._state: StateMachine | None = None
        # Notified on the event loop whenever this node's users may have changed.
        self.changed: Listeners[[]] = Listeners()

    def attach(self, replica: Replica) -> None:
        """Follow the state of a new replica."""
        state = replica.state_machine
        if self._state is not None:
            self._state.users_changed.remove(self.changed.notify)
        self._state = state
        state.users_changed.append(self.changed.notify)
        self.changed.notify()

    def __len__(self) -> int:
        """Return the number of users in this node's applied state."""
        return 0 if self._state is None else len(self._state.users)

    def find(self, name: str) -> StoredUser | None:
        """Return a user as this node has applied it."""
        return None if self._state is None else self._state.users.find(name)

    def all(self) -> Sequence[StoredUser]:
        """Return all users as this node has applied them, in the order in which they were added."""
        return () if self._state is None else self._state.users.all()

    async def set(self, user: StoredUser) -> None:
        """Add a user, or set its credentials as `SetUser` says.

        Raises InvalidRequest, NotLeader, NoLeader, ShuttingDown, and OutcomeUnknown.
        Safe to retry.
        """
        await self._execute(lambda: SetUser(user))

    async def remove(self, name: str, mechanisms: tuple[Mechanism, ...] = ()) -> None:
        """Remove a user, or only its credentials for some mechanisms.

        Raises UserNotFound, and the errors of `set`.
        """
        await self._execute(lambda: RemoveUser(name, mechanisms))
