"""DescribeAcls, CreateAcls and DeleteAcls: how Kafka's tools read and change the policy of the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import DistlogError, InvalidRequest
from distlog.security.policy import RULE_COUNT_MAX, Permission
from distlog.server.common.access import PolicyChanges
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import DONE, Gate
from distlog.server.kafka.acl_view import ALLOW, EVERY_HOST, Acl, AclFilter, AclRefused, AclView
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT8, INT16, INT32, NO_THROTTLE, Encoding
from distlog.server.kafka.error_codes import Code, controller_code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.permission import KafkaRefusal, cluster_refusal_of
from distlog.server.kafka.reading import CreateAcls, DeleteAcls, DescribeAcls, NewAcl

NO_DENIAL = "there are no deny rules here: what no rule allows is denied, so remove what allows it"
NO_HOSTS = f"rules are for every host: leave the host out, or say {EVERY_HOST}"
TOO_MANY = f"at most {RULE_COUNT_MAX} at once"


class AclsService:
    """Answers these three requests."""

    def __init__(self, log: ReplicatedLog, gate: Gate, limits: KafkaLimits) -> None:
        self._policy = log.policy
        self._changes = PolicyChanges(log.policy, gate.authorizer)
        self._limits = limits

    def _view(self) -> AclView:
        """Return the policy, which is current: the node has caught up before it checked the caller.  Raises InvalidRequest."""
        self._changes.require_replicated()
        return AclView(self._policy.current)

    async def describe(self, request: Request) -> Sequence[bytes]:
        """Return the ACLs that a filter matches, by resource."""
        body: DescribeAcls = request.body
        refusal = cluster_refusal_of(request.caller.enter(request.api))
        code, problem = refusal or (Code.NONE, None)
        by_place: dict[tuple[int, str, int], list[Acl]] = {}
        if refusal is None:
            try:
                for acl in self._view().matching(body.wanted):
                    by_place.setdefault((acl.resource, acl.name, acl.pattern), []).append(acl)
            except DistlogError as error:
                code, problem = controller_code_of(error), str(error)
        encoding = request.encoding
        rows: list[bytes] = []
        for (resource, name, pattern), acls in by_place.items():
            rows += INT8.pack(resource), encoding.text(name), INT8.pack(pattern)
            rows.append(encoding.count(len(acls)))
            for acl in acls:
                rows += _tail(encoding, acl), encoding.end
            rows.append(encoding.end)
        parts = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
        parts += INT16.pack(request.note(code)), encoding.text_or_null(problem)
        return (b"".join((*parts, encoding.count(len(by_place)), *rows, encoding.end)),)

    async def create(self, request: Request) -> Sequence[bytes]:
        """Add the rules for the ACLs of a request, all together; refuse ACLs that no rule can express."""
        body: CreateAcls = request.body
        access = request.caller.enter(request.api)
        refusal = cluster_refusal_of(access)
        results = [refusal] * len(body.acls)
        if refusal is None:
            try:
                results, outcome = await self._create(body.acls, request.caller.subject), DONE
            except DistlogError as error:
                results = [KafkaRefusal(controller_code_of(error), str(error))] * len(body.acls)
                outcome = error.reason
            if access is not None:
                access.ended(outcome)
        encoding = request.encoding
        rows: list[bytes] = []
        for code, problem in (each or (Code.NONE, None) for each in results):
            rows += INT16.pack(request.note(code)), encoding.text_or_null(problem), encoding.end
        head = INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE
        return (b"".join((*head, encoding.count(len(results)), *rows, encoding.end)),)

    async def _create(self, acls: Sequence[NewAcl], subject: str) -> list[KafkaRefusal | None]:
        """Return the refusal of each ACL; None: it is accepted.  Raises DistlogError if nothing was added."""
        if len(acls) > RULE_COUNT_MAX:
            raise InvalidRequest("acls", TOO_MANY)
        view, results = self._view(), list[KafkaRefusal | None]()
        asked = {each.acl for each in acls if not _problem_of(each)}
        rules: dict[Permission, None] = {}
        for each in acls:
            try:
                if problem := _problem_of(each):
                    raise AclRefused(problem)
                rule = view.rule_for(each.acl, asked)
            except AclRefused as error:
                results.append(KafkaRefusal(Code.INVALID_REQUEST, str(error)))
            else:
                results.append(None)
                if rule is not None:
                    rules[rule] = None
        if rules:
            async with write_deadline(self._limits.write_timeout_s):
                await self._changes.change_by_leader(tuple(rules), (), subject)
        return results

    async def delete(self, request: Request) -> Sequence[bytes]:
        """Remove the rules whose ACLs all match, together; report the ACLs that cannot be removed."""
        body: DeleteAcls = request.body
        access = request.caller.enter(request.api)
        refusal = cluster_refusal_of(access)
        meant: list[list[Acl]] = [[] for _ in body.filters]
        kept: dict[Acl, str] = {}
        if refusal is None:
            outcome = DONE
            try:
                meant, kept = await self._delete(body.filters, request.caller.subject)
            except DistlogError as error:
                refusal = KafkaRefusal(controller_code_of(error), str(error))
                outcome = error.reason
            if access is not None:
                access.ended(outcome)
        encoding, (code, problem) = request.encoding, refusal or (Code.NONE, None)
        rows: list[bytes] = []
        for acls in meant:
            rows += INT16.pack(request.note(code)), encoding.text_or_null(problem)
            rows.append(encoding.count(len(acls)))
            for acl in acls:
                acl_code = Code.INVALID_REQUEST if acl in kept else Code.NONE
                rows += INT16.pack(request.note(acl_code)), encoding.text_or_null(kept.get(acl))
                rows += INT8.pack(acl.resource), encoding.text(acl.name), INT8.pack(acl.pattern)
                rows += _tail(encoding, acl), encoding.end
            rows.append(encoding.end)
        head = INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE
        return (b"".join((*head, encoding.count(len(meant)), *rows, encoding.end)),)

    async def _delete(
        self, filters: Sequence[AclFilter], subject: str
    ) -> tuple[list[list[Acl]], dict[Acl, str]]:
        """Return the matches of each filter, and why some of them stay.  Raises DistlogError if nothing was removed."""
        if len(filters) > RULE_COUNT_MAX:
            raise InvalidRequest("filters", TOO_MANY)
        view, meant = self._view(), list[list[Acl]]()
        matched: set[Acl] = set()
        for each in filters:
            # Only the first filter reports an ACL, or the response would grow with filters times rules.
            meant.append([acl for acl in view.matching(each) if acl not in matched])
            matched.update(meant[-1])
            # There may be a thousand filters and as many rules.
            await asyncio.sleep(0)
        rules, kept = view.removal(matched)
        if rules:
            async with write_deadline(self._limits.write_timeout_s):
                await self._changes.change_by_leader((), rules, subject)
        return meant, kept


def _problem_of(new: NewAcl) -> str:
    if new.permission != ALLOW:
        return NO_DENIAL
    return "" if new.host == EVERY_HOST else NO_HOSTS


def _tail(encoding: Encoding, acl: Acl) -> bytes:
    """Return the fields of an ACL behind the name of its resource."""
    who = encoding.text(acl.principal), encoding.text(EVERY_HOST)
    return b"".join((*who, INT8.pack(acl.operation), INT8.pack(ALLOW)))
