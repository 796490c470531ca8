"""DescribeUserScramCredentials and AlterUserScramCredentials: read and change the users."""

import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from distlog.errors import DistlogError, InvalidRequest, UserNotFound
from distlog.security.operations import Operation
from distlog.security.passwords import Mechanism, credential_of
from distlog.security.users import StoredUser
from distlog.server.common.deadlines import after_change
from distlog.server.common.gate import DONE, Access
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.alter_user_scram_credentials import (
    ALTER_USER_SCRAM_CREDENTIALS,
    AlterUserScramCredentialsRequest,
    AlterUserScramCredentialsResponse,
    AlterUserScramCredentialsResult,
    ScramCredentialDeletion,
    ScramCredentialUpsertion,
)
from distlog.server.kafka.messages.describe_user_scram_credentials import (
    DESCRIBE_USER_SCRAM_CREDENTIALS,
    CredentialInfo,
    DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
)
from distlog.server.kafka.steps.administration import retry
from distlog.server.kafka.steps.permission import NO_ERROR, cluster_refusal_of
from distlog.server.kafka.wire.error_codes import Code, controller_code_of
from distlog.state.commands import RemoveUser, SetUser
from distlog.state.shards.table import RIGHTS

logger = logging.getLogger("distlog.kafka.users")


async def describe_users(
    context: KafkaContext, request: Request, body: DescribeUserScramCredentialsRequest
) -> DescribeUserScramCredentialsResponse:
    """Return the mechanisms of users, without their passwords."""
    if refusal := cluster_refusal_of(request.access()):
        return DescribeUserScramCredentialsResponse(
            error_code=request.note(refusal.code), error_message=refusal.problem
        )
    users = context.log.users
    names = Counter(each.name for each in body.users or users.all())
    results = [_described(name, users.find(name), count) for name, count in names.items()]
    return DescribeUserScramCredentialsResponse(results=results)


def _described(
    name: str, user: StoredUser | None, count: int
) -> DescribeUserScramCredentialsResult:
    if count > 1:
        return DescribeUserScramCredentialsResult(
            user=name,
            error_code=Code.DUPLICATE_RESOURCE,
            error_message="the request lists this user twice",
        )
    if user is None:
        return DescribeUserScramCredentialsResult(
            user=name, error_code=Code.RESOURCE_NOT_FOUND, error_message=str(UserNotFound(name))
        )
    credentials = [
        CredentialInfo(mechanism=each.mechanism, iterations=each.iterations)
        for each in user.credentials
    ]
    return DescribeUserScramCredentialsResult(user=name, credential_infos=credentials)


async def alter_users(
    context: KafkaContext, request: Request, body: AlterUserScramCredentialsRequest
) -> AlterUserScramCredentialsResponse:
    """Set and remove passwords.  All changes of one user are handled together."""
    access = request.access()
    refusal = cluster_refusal_of(access)
    named: dict[str, tuple[list[ScramCredentialDeletion], list[ScramCredentialUpsertion]]] = {}
    for deletion in body.deletions:
        deletions, _ = named.setdefault(deletion.name, ([], []))
        deletions.append(deletion)
    for upsertion in body.upsertions:
        _, upsertions = named.setdefault(upsertion.name, ([], []))
        upsertions.append(upsertion)
    results = []
    async for name, (deletions, upsertions) in paced(named.items()):
        code, problem = refusal or await _alter(
            context, request, access, name, deletions, upsertions
        )
        results.append(
            AlterUserScramCredentialsResult(
                user=name, error_code=request.note(code), error_message=problem
            )
        )
    if access is not None and refusal is None:
        access.ended(Code(request.error).name if request.error else DONE)
    return AlterUserScramCredentialsResponse(results=results)


async def _alter(
    context: KafkaContext,
    request: Request,
    access: Access | None,
    name: str,
    deletions: Sequence[ScramCredentialDeletion],
    upsertions: Sequence[ScramCredentialUpsertion],
) -> tuple[int, str | None]:
    mechanisms = [each.mechanism for each in deletions] + [each.mechanism for each in upsertions]
    if len(set(mechanisms)) < len(mechanisms):
        return Code.DUPLICATE_RESOURCE, "the request lists a mechanism twice"
    if not set(mechanisms) <= set(Mechanism):
        return Code.UNSUPPORTED_SASL_MECHANISM, "there are SCRAM-SHA-256 and SCRAM-SHA-512"
    credentials = tuple(
        credential_of(Mechanism(each.mechanism), each.iterations, each.salt, each.salted_password)
        for each in sorted(upsertions, key=lambda each: each.mechanism)
    )
    removed = tuple(Mechanism(each.mechanism) for each in deletions)
    before = context.log.users.find(name)

    async def alter() -> None:
        user = context.log.users.find(name)
        if any(user is None or user.credential(each) is None for each in removed):
            # Checked before the new password is set, so that a refusal changes nothing.
            raise UserNotFound(name)
        if credentials:
            await context.log.admin.by_leader(SetUser(StoredUser(name, credentials)))
        if removed and credentials:
            # The removal comes second, because a user without credentials is deleted.  A changed
            # password has removed the other one already.
            with after_change("the password was set"), suppress(UserNotFound):
                await context.log.admin.by_leader(RemoveUser(name, removed))
        elif removed:
            await context.log.admin.by_leader(RemoveUser(name, removed))

    def is_altered() -> bool:
        user = context.log.users.find(name)
        stored = () if user is None else user.credentials
        has_new = all(each in stored for each in credentials)
        return has_new and not any(each.mechanism in removed for each in stored)

    try:
        await retry(context, request, access, alter, is_altered, metadata_key=RIGHTS)
    except UserNotFound as error:
        return Code.RESOURCE_NOT_FOUND, str(error)
    except InvalidRequest as error:
        return Code.UNACCEPTABLE_CREDENTIAL, error.problem
    except DistlogError as error:
        return controller_code_of(error), str(error)
    after = context.log.users.find(name)
    if before is not None and after is not None and before.is_changed_by(credentials):
        kept = set(before.credentials) & set(after.credentials)
        if kept - set(credentials):
            logger.warning(
                "the cluster is not fully upgraded, so a user's old password still works for the "
                "other SCRAM mechanism: change it too, or use `distlog user` user=%r",
                name,
            )
    return NO_ERROR


APIS = (
    Api(DESCRIBE_USER_SCRAM_CREDENTIALS, 0, 0, Operation.MANAGE_ACCESS, describe_users),
    Api(ALTER_USER_SCRAM_CREDENTIALS, 0, 0, Operation.MANAGE_ACCESS, alter_users),
)
