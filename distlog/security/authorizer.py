"""Decides whether a subject may do something, with the current policy and a cache of decisions.

    policy (replicated, or a file) -> replace -> Enforcer -> cache -> is_allowed
                                         |
                                         +-> `changed`: open streams check their rights again

Until a node knows its policy, it denies everything that needs a right.  A node does not know the
cluster's rules when it has just started, or when it lags far behind its leader.
"""

from collections.abc import Callable, Iterable, Iterator

from distlog.errors import NoLeader
from distlog.security.enforcer import Enforcer, MissingFile, PolicyEnforcer
from distlog.security.policy import ANY, NO_POLICY, Action, Denial, Policy, Rule, named_kind
from distlog.security.subject import ANONYMOUS, NO_ALIASES, TOKEN_GROUP, TOKEN_NAMES, Aliases

# How many decisions to cache, at about 300 bytes each.  The oldest is dropped first.
ANSWER_COUNT_MAX = 10_000
# No valid resource is this long.  Longer names are cut, so that neither the cache nor Casbin keeps
# them.  Requests with such names fail anyway.
RESOURCE_LENGTH_MAX = 300
UNKNOWN_RETRY_DELAY_S = 0.5

# The resource None stands for any of them.
Question = tuple[str, Action, str | None]
# For one name of a caller: whether a permission fits, or the denial that wins.
Answer = bool | Denial


class Authorizer:
    """The current policy of one node."""

    def __init__(
        self,
        decider: Enforcer | None = None,
        *,
        administrators: Iterable[str] = (),
        file: str = "",
    ) -> None:
        """Create an authorizer.

        Args:
            decider: The first policy; None if the policy is not known yet.
            administrators: Subjects that may do everything, whatever the policy says, so that
                nobody is locked out.
            file: The path of the policy file; "" if the policy is replicated.
        """
        self._decider = decider
        self.administrators = frozenset(administrators)
        self.file = file
        # The node has not caught up since its start, or is stale.
        # It may lack rules or users, so it decides nothing.
        self.is_behind = False
        # The node is behind, but nothing suggests that the cluster has rules or users.  Such a node
        # shows its status, without topics.
        self.is_joining = False
        # Why the node is stale, or "" if it is not.  A stale node hears a leader but lags too far,
        # or its shard is closed.  It refuses even logins and administrators.
        self.staleness = ""
        # Whether anonymous clients are denied everything even while there are no rules.
        self._needs_login = False
        self._answers: dict[Question, Answer] = {}
        # Called after the policy has changed.
        self.changed: list[Callable[[], None]] = []

    @classmethod
    def open_to_all(cls) -> Authorizer:
        """Return an authorizer without a policy."""
        return cls(PolicyEnforcer(NO_POLICY))

    @property
    def lacks_rules(self) -> bool:
        """Tell whether the node knows that there are no rules."""
        return self._decider is not None and self._decider.is_empty and not self.is_behind

    @property
    def lacks_file(self) -> bool:
        """Tell whether the node admits only administrators, for lack of its cluster's file."""
        return isinstance(self._decider, MissingFile)

    @property
    def is_open(self) -> bool:
        """Tell whether there are no rules and everybody, even anonymous, may do everything."""
        return self.lacks_rules and not self._needs_login

    @property
    def needs_login(self) -> bool:
        """Tell whether anonymous clients may do nothing, unless a rule for everybody allows it."""
        return self._needs_login

    @property
    def token_names(self) -> frozenset[str]:
        """The token subjects and token groups that are administrators, or that the rules name."""
        names = self.administrators.union(self._decider.names if self._decider else ())
        return frozenset(each for each in names if each.startswith(TOKEN_NAMES))

    @property
    def policy(self) -> Policy | None:
        """The current rules; None if they are unknown, or belong to the operator's own model."""
        return None if self._decider is None else self._decider.policy

    def replace(self, decider: Enforcer | None) -> None:
        """Replace the policy, clear the cache, and make open streams check their rights again.

        With `decider` None, the policy stays the same.
        """
        self._decider = decider or self._decider
        self._answers.clear()
        for callback in self.changed:
            callback()

    def require_login(self, is_required: bool) -> None:
        """Set whether a cluster without rules denies anonymous clients everything.

        Once there are rules, anonymous clients get the rules for `*`, whatever this setting is.
        """
        if is_required != self._needs_login:
            self._needs_login = is_required
            self.replace(None)

    def check_fresh(self) -> None:
        """Raise NoLeader if the node is stale."""
        if self.staleness:
            raise NoLeader(problem=self.staleness, retry_delay_s=UNKNOWN_RETRY_DELAY_S)

    def is_allowed(
        self, subject: str, action: Action, topic: str, aliases: Aliases = NO_ALIASES
    ) -> bool:
        """Tell whether `subject` may do `action` to `topic`.

        Raises NoLeader while the policy is unknown.

        Args:
            topic: A topic, ANY for the cluster, or another resource of `security/policy.py`.
            aliases: The caller's further names.  The caller has the permissions of each name, and a
                denial under any name wins.
        """
        is_permitted = False
        for name in self._names(subject, aliases):
            answer = self._answer(name, action, topic)
            if answer is True:
                is_permitted = True
            elif answer:
                return False
        return is_permitted

    def denial(self, subject: str, action: Action, topic: str, aliases: Aliases) -> Denial | None:
        """Return a denial that forbids the action.  Unlike `is_allowed`, this never asks Casbin."""
        decider = self._decider
        names = self._names(subject, aliases)
        if decider is None or decider.is_empty or self.is_administrator(subject, aliases):
            return None
        return next(filter(None, (decider.denial(each, action, topic) for each in names)), None)

    def is_administrator(self, subject: str, aliases: Aliases) -> bool:
        """Tell whether --acl-administrators names the caller."""
        return subject in self.administrators or bool(self._administering(aliases))

    def may_monitor(self, subject: str, aliases: Aliases = NO_ALIASES) -> bool:
        """Tell whether `subject` may describe the cluster, by the last rules that the node knows.

        A node that lags or has no leader needs its monitoring most.  Metrics show all names or
        none, so any denial of `describe` counts.
        """
        decider = self._decider
        if subject in self.administrators:
            return True
        if decider is None:
            return False
        if decider.is_empty:
            return subject != ANONYMOUS or not self._needs_login
        names = self._names(subject, aliases)
        policy = decider.policy or NO_POLICY
        rules = (rule for name in names for rule in policy.concerning(name).rules)
        denied = {rule.action for rule in rules if isinstance(rule, Denial)}
        if denied & {Action.DESCRIBE, ANY}:
            return False
        return any(decider.decide(name, Action.DESCRIBE, ANY) for name in names)

    def topics(self, subject: str, action: Action, aliases: Aliases = NO_ALIASES) -> Iterator[str]:
        """Yield topic patterns that may allow `action` for `subject`.

        The patterns are only candidates: check each topic with `is_allowed`.
        """
        if self._decider is not None:
            for name in self._names(subject, aliases):
                for pattern in self._decider.topics(name, action):
                    if not named_kind(pattern):
                        yield pattern

    def may_permit(self, subject: str, action: Action, aliases: Aliases = NO_ALIASES) -> bool:
        """Tell whether a rule may allow `action` on some resource; False while that is unknown.

        This grants nothing.  It tells a node whose requests are worth its memory.
        """
        try:
            return any(self._answer(name, action, None) for name in self._names(subject, aliases))
        except NoLeader:
            return False

    def rules_of(self, subject: str, aliases: Aliases) -> tuple[Rule, ...] | None:
        """Return the rules that concern a caller; None if the operator's own model decides.

        Raises NoLeader while the policy is unknown.
        """
        self.check_fresh()
        policy = self._known_decider().policy
        if policy is None:
            return None
        names = (subject, *sorted(aliases & self._known_decider().names))
        return Policy(rule for name in names for rule in policy.concerning(name).rules).rules

    def needs_no_rule(self, subject: str) -> bool:
        """Tell whether there are no rules, and `subject` may then do everything."""
        if not self._known_decider().is_empty:
            return False
        # Everybody in a company can get a token, so a token grants nothing by itself.
        is_token = subject.startswith(TOKEN_NAMES)
        return not is_token and (subject != ANONYMOUS or not self._needs_login)

    def _names(self, subject: str, aliases: Aliases) -> tuple[str, ...]:
        """Return the names of a caller that count.  For an administrator, no other name does.

        A token may have hundreds of groups, and Casbin needs a millisecond for each.
        """
        if not aliases or subject in self.administrators:
            return (subject,)
        if groups := self._administering(aliases):
            return groups
        named = aliases & self._decider.names if self._decider else NO_ALIASES
        return (subject, *sorted(named))

    def _administering(self, aliases: Aliases) -> tuple[str, ...]:
        # Not whole subjects: --acl-administrators splits one at its commas, and the part `O=shop`
        # is the whole subject of other certificates.
        listed = aliases & self.administrators
        return tuple(each for each in listed if each.startswith(TOKEN_GROUP)) if listed else ()

    def _answer(self, name: str, action: Action, topic: str | None) -> Answer:
        question = (name, action, topic and topic[:RESOURCE_LENGTH_MAX])
        answer = self._answers.get(question)
        if answer is None:
            answer = self._decide(question)
            if len(self._answers) >= ANSWER_COUNT_MAX:
                del self._answers[next(iter(self._answers))]
            self._answers[question] = answer
        return answer

    def _decide(self, question: Question) -> Answer:
        subject, action, topic = question
        self.check_fresh()
        if subject in self.administrators:
            return True
        decider = self._known_decider()
        if decider.is_empty:
            return self.needs_no_rule(subject)
        if topic is None:
            # The operator's own model does not say whom its rules concern.
            is_unnamed = decider.policy is None and subject == ANONYMOUS
            return not is_unnamed and any(decider.topics(subject, action))
        return decider.denial(subject, action, topic) or decider.decide(subject, action, topic)

    def _known_decider(self) -> Enforcer:
        if self._decider is None or self.is_behind:
            problem = "this node does not know the ACL rules yet"
            raise NoLeader(problem=problem, retry_delay_s=UNKNOWN_RETRY_DELAY_S)
        return self._decider
