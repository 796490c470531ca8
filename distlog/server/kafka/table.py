"""The APIs that a node serves.

Clients get this list first (ApiVersions), and send no other requests.
"""

from importlib import import_module
from typing import Any

from distlog.server.kafka.handling.request import Api
from distlog.server.kafka.steps.scopes import Scope, in_scope

# The files in `apis/`, in the order in which ApiVersions lists their APIs, with their scopes.
FILES = {
    "produce": Scope.ANY_NODE,
    "fetch": Scope.ANY_NODE,
    "list_offsets": Scope.ANY_NODE,
    "metadata": Scope.ANY_NODE,
    "api_versions": Scope.ANY_NODE,
    "create_topics": Scope.ANY_NODE,
    "delete_topics": Scope.ANY_NODE,
    "init_producer_id": Scope.COORDINATOR,
    "offset_for_leader_epoch": Scope.ANY_NODE,
    "create_partitions": Scope.ANY_NODE,
    "describe_cluster": Scope.ANY_NODE,
    "describe_quorum": Scope.CONTROLLER_FACTS,
    "delete_records": Scope.ANY_NODE,
    "describe_configs": Scope.ANY_NODE,
    "alter_configs": Scope.ANY_NODE,
    "describe_log_dirs": Scope.ANY_NODE,
    "describe_topic_partitions": Scope.ANY_NODE,
    "sasl": Scope.ANY_NODE,
    "acls": Scope.ANY_NODE,
    "users": Scope.ANY_NODE,
    "reassignments": Scope.ANY_NODE,
    "elect_leaders": Scope.ANY_NODE,
    "quotas": Scope.ANY_NODE,
    "describe_transactions": Scope.COORDINATOR,
    "describe_producers": Scope.ANY_NODE,
    "list_config_resources": Scope.CONTROLLER_FACTS,
    "find_coordinator": Scope.ANY_NODE,
    "group_members": Scope.COORDINATOR,
    "offset_commit": Scope.COORDINATOR,
    "offset_fetch": Scope.COORDINATOR,
    "offset_delete": Scope.COORDINATOR,
    "groups": Scope.COORDINATOR,
    "transactions": Scope.COORDINATOR,
    "txn_offset_commit": Scope.COORDINATOR,
    "consumer_group_heartbeat": Scope.COORDINATOR,
    "consumer_group_describe": Scope.COORDINATOR,
    "share_group_heartbeat": Scope.COORDINATOR,
    "streams_groups": Scope.ANY_NODE,
    "share_group_describe": Scope.COORDINATOR,
    "share_fetch": Scope.ANY_NODE,
    "share_group_offsets": Scope.COORDINATOR,
}
APIS: dict[int, Api[Any, Any]] = {
    api.key: in_scope(api, scope)
    for name, scope in FILES.items()
    for api in import_module(f"{__package__}.apis.{name}").APIS
}
