"""DescribeUserScramCredentials and AlterUserScramCredentials: how Kafka's tools read and change the users of the cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import DistlogError, InvalidRequest, UserNotFound
from distlog.security.passwords import Mechanism, credential_of
from distlog.security.users import StoredUser
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import DONE
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT8, INT16, INT32, NO_THROTTLE, Encoding
from distlog.server.kafka.error_codes import Code, controller_code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.pacing import paced
from distlog.server.kafka.permission import cluster_refusal_of
from distlog.server.kafka.reading import AlterUsers, Deletion, DescribeUsers, Upsertion

MECHANISMS = tuple(Mechanism)


class UsersService:
    """Answers these two requests."""

    def __init__(self, log: ReplicatedLog, limits: KafkaLimits) -> None:
        self._log = log
        self._limits = limits

    async def describe(self, request: Request) -> Sequence[bytes]:
        """Return the mechanisms of users, without their passwords."""
        body: DescribeUsers = request.body
        refusal = cluster_refusal_of(request.caller.enter(request.api))
        code, problem = refusal or (Code.NONE, None)
        rows = [] if refusal else self._described(request, body)
        encoding = request.encoding
        parts = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
        parts += INT16.pack(request.note(code)), encoding.text_or_null(problem)
        return (b"".join((*parts, encoding.count(len(rows)), *rows, encoding.end)),)

    def _described(self, request: Request, body: DescribeUsers) -> list[bytes]:
        encoding, users = request.encoding, self._log.users
        if not body.names:
            return [_row(encoding, user.name, user) for user in users.all()]
        return [_row(encoding, name, users.find(name)) for name in dict.fromkeys(body.names)]

    async def alter(self, request: Request) -> Sequence[bytes]:
        """Set and remove passwords, all of a user together."""
        body: AlterUsers = request.body
        encoding, access = request.encoding, request.caller.enter(request.api)
        refusal = cluster_refusal_of(access)
        named: dict[str, tuple[list[Deletion], list[Upsertion]]] = {}
        for deletion in body.deletions:
            named.setdefault(deletion.user, ([], []))[0].append(deletion)
        for upsertion in body.upsertions:
            named.setdefault(upsertion.user, ([], []))[1].append(upsertion)
        rows: list[bytes] = []
        outcome = DONE
        async for name, (deletions, upsertions) in paced(named.items()):
            code, problem = refusal or await self._alter(name, deletions, upsertions)
            outcome = Code(code).name if code and outcome == DONE else outcome
            rows += encoding.text(name), INT16.pack(request.note(code))
            rows += encoding.text_or_null(problem), encoding.end
        if access is not None and refusal is None:
            access.ended(outcome)
        head = INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE
        return (b"".join((*head, encoding.count(len(named)), *rows, encoding.end)),)

    async def _alter(
        self, name: str, deletions: Sequence[Deletion], upsertions: Sequence[Upsertion]
    ) -> tuple[int, str | None]:
        mechanisms = [each.mechanism for each in deletions]
        mechanisms += [each.mechanism for each in upsertions]
        if len(set(mechanisms)) < len(mechanisms):
            return Code.DUPLICATE_RESOURCE, "the request names a mechanism twice"
        if not set(mechanisms) <= set(MECHANISMS):
            return Code.UNSUPPORTED_SASL_MECHANISM, "there are SCRAM-SHA-256 and SCRAM-SHA-512"
        changes: list[Callable[[], Awaitable[None]]] = []
        if upsertions:
            credentials = tuple(
                credential_of(
                    Mechanism(each.mechanism), each.iterations, each.salt, each.salted_password
                )
                for each in sorted(upsertions, key=lambda each: each.mechanism)
            )
            changes.append(lambda: self._log.users.set(StoredUser(name, credentials)))
        if deletions:
            # After the others: a user without credentials is deleted.
            removed = tuple(Mechanism(each.mechanism) for each in deletions)
            changes.append(lambda: self._log.users.remove(name, removed))
        try:
            async with write_deadline(self._limits.write_timeout_s):
                for change in changes:
                    await change()
        except UserNotFound as error:
            return Code.RESOURCE_NOT_FOUND, str(error)
        except InvalidRequest as error:
            return Code.UNACCEPTABLE_CREDENTIAL, error.problem
        except DistlogError as error:
            return controller_code_of(error), str(error)
        return Code.NONE, None


def _row(encoding: Encoding, name: str, user: StoredUser | None) -> bytes:
    code = Code.NONE if user else Code.RESOURCE_NOT_FOUND
    problem = None if user else str(UserNotFound(name))
    credentials = user.credentials if user else ()
    parts = [encoding.text(name), INT16.pack(code), encoding.text_or_null(problem)]
    parts.append(encoding.count(len(credentials)))
    for each in credentials:
        parts += INT8.pack(each.mechanism), INT32.pack(each.iterations), encoding.end
    return b"".join((*parts, encoding.end))
