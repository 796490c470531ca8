"""Checks the names and the permissions in a request, before the node looks for the topics."""

import re
from collections.abc import Callable
from typing import NamedTuple

from distlog.errors import DistlogError, NotAuthorized
from distlog.server.common.gate import Access
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.wire.error_codes import Code, code_of, controller_code_of

TOPIC_NAME = re.compile(r"(?!\.{1,2}\Z)[A-Za-z0-9._-]{1,249}")
RULE = "a name is 1 to 249 of the characters A-Z a-z 0-9 . _ - and neither '.' nor '..'"
# Returns the error code of a topic for an error of distlog.
CodeOf = Callable[[DistlogError], Code]


class KafkaRefusal(NamedTuple):
    """A Kafka error code and its text."""

    code: int
    problem: str


# The code and the text of a result without a refusal.
NO_ERROR = (Code.NONE, None)


def refusal_of(
    topic: str, access: Access | None, code_of_error: CodeOf = code_of
) -> KafkaRefusal | None:
    """Return the refusal for a topic; None: the name is valid and the policy allows the request."""
    if not TOPIC_NAME.fullmatch(topic):
        return KafkaRefusal(Code.INVALID_TOPIC, RULE)
    if access is not None:
        try:
            access.check(topic)
        except DistlogError as error:
            return KafkaRefusal(code_of_error(error), str(error))
    return None


def topic_code(topic: str, access: Access | None) -> int:
    """Return the code of `refusal_of` for a consumer's request; 0: there is no error.

    Consumers expect INVALID_TOPIC only from Metadata, so an invalid name counts as unknown.
    """
    refusal = refusal_of(topic, access)
    if refusal is None:
        return 0
    is_invalid = refusal.code == Code.INVALID_TOPIC
    return Code.UNKNOWN_TOPIC_OR_PARTITION if is_invalid else refusal.code


def check_group(request: Request, group: str) -> Access | None:
    """Check a request about a consumer group, and return its access.

    Raises NotAuthorized, NoLeader while the policy is unknown, and the errors of `check_scope`.
    """
    access = request.access()
    if access is not None:
        access.check_group(group)
        if request.scope_refusal is not None:
            # The handler gets no access with which to audit the outcome.
            access.ended(request.scope_refusal.reason)
    request.check_scope()
    return access


def cluster_refusal_of(access: Access | None) -> KafkaRefusal | None:
    """Return the refusal of a request about the whole cluster; None: the policy allows it."""
    if access is not None:
        try:
            access.check_cluster()
        except NotAuthorized as error:
            return KafkaRefusal(Code.CLUSTER_AUTHORIZATION_FAILED, str(error))
        except DistlogError as error:
            if access.operation.is_administrative:
                return KafkaRefusal(controller_code_of(error), str(error))
            return KafkaRefusal(code_of(error), str(error))
    return None
