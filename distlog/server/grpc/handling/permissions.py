"""Checks the resources that a gRPC request names against the policy.

The checks raise the errors of `Access.check`, and InvalidRequest for a malformed name.  A handler
checks the schemas of its request itself, and leaves out what a list may not show.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.security.operations import On, Operation
from distlog.server.common.gate import Access
from distlog.server.grpc.handling.requests import check_count, check_topic, check_transactional_id
from distlog.state.groups.stored import check_group_name

# Returns the topics of a request: names, or messages with a field `topic`.
NamedTopics = Callable[[Any], Sequence[Any]]


async def check_request(access: Access, request: Any, topics: NamedTopics | None) -> None:
    """Check the rights of the call's operation.  `topics` is for a request about a group."""
    rights = access.operation.rights
    if On.GROUP in rights:
        check_group_name(request.group)
        access.check_group(request.group)
        if On.TOPIC in rights:
            assert topics is not None, "the row of this call must say where its topics are"
            await access.check_each(_distinct_topics(topics(request)))
    elif On.TRANSACTION in rights:
        check_transactional_id(request.transactional_id)
        access.check_transaction(request.transactional_id)
    elif On.TOPIC in rights:
        check_topic(request.topic)
        access.check(request.topic)
    elif On.SOME_TOPIC in rights:
        await access.check_some()
    elif On.CLUSTER in rights:
        access.check_cluster()


def shown_transaction(access: Access | None, transactional_id: str | None) -> str | None:
    """Return the id of a transaction for an error; "" if the caller may not describe it."""
    if access is None or not transactional_id:
        return transactional_id
    listing = access.for_operation(Operation.LIST_TRANSACTIONS)
    return transactional_id if listing.allows_transaction(transactional_id) else ""


async def check_transact(
    access: Access, request: log_pb2.TransactRequest | log_pb2.TransactIfRequest
) -> None:
    """Check each part of a transaction as if it were a call of its own."""
    await access.check_each(_distinct_topics(request.appends))
    if request.commit.offsets:
        committing = access.for_operation(Operation.COMMIT_OFFSETS)
        check_group_name(request.commit.group)
        committing.check_group(request.commit.group)
        await committing.check_each(_distinct_topics(request.commit.offsets))


async def check_transact_if(access: Access, request: log_pb2.TransactIfRequest) -> None:
    """Also check each condition as a read: its outcome shows whether and where its key exists."""
    await check_transact(access, request)
    numbers = {each.append for each in request.conditions}
    appends = [each for number, each in enumerate(request.appends) if number in numbers]
    await access.for_operation(Operation.READ_RECORDS).check_each(_distinct_topics(appends))


async def check_list_topics(access: Access, _request: log_pb2.ListTopicsRequest) -> None:
    """Also admit a caller who may see the status of the cluster, which shows all topics."""
    if not access.allows_cluster():
        await access.check_some()


async def check_remove_member(access: Access, request: log_pb2.RemoveMemberRequest) -> None:
    """Also admit a node that leaves, and asks to have itself removed."""
    if not access.is_node(request.node_id):
        access.check_cluster()


def _distinct_topics(elements: Sequence[Any]) -> Collection[str]:
    """Return the distinct topics in a list of a request.  Raises InvalidRequest."""
    check_count("partitions", elements)
    names = dict.fromkeys(each if isinstance(each, str) else each.topic for each in elements)
    for name in names:
        check_topic(name)
    return names
