"""Sends DescribeConfigs and the requests that alter configs."""

from typing import Any

from tests.support.kafka_protocol import Key
from tests.support.kafka_server import Client

TOPIC = 2
BROKER = 4
CLIENT_METRICS = 16
SET = 0
DELETE = 1
APPEND = 2


async def describe(
    client: Client, name: str = "default", kind: int = TOPIC, version: int = 4, **values: Any
) -> Any:
    resource = {"resource_type": kind, "resource_name": name, "configuration_keys": None, **values}
    asked = {
        "resources": [resource],
        "include_synonyms": True,
        "include_documentation": True,
    }
    (found,) = (await client.call(Key.DESCRIBE_CONFIGS, version, asked)).results
    assert (found.resource_type, found.resource_name) == (kind, name)
    return found


async def alter(
    client: Client, changes: dict[str, Any], name: str = "default", **values: Any
) -> Any:
    """Change configs; None resets one to its default."""
    configs = [
        {"name": key, "config_operation": DELETE if value is None else SET, "value": value}
        for key, value in changes.items()
    ]
    return await alter_by(client, configs, name, **values)


async def alter_by(
    client: Client, configs: list[dict[str, Any]], name: str = "default", **values: Any
) -> Any:
    resource = {"resource_type": TOPIC, "resource_name": name, "configs": configs, **values}
    asked = {"resources": [resource], "validate_only": values.get("validate_only", False)}
    (found,) = (await client.call(Key.INCREMENTAL_ALTER_CONFIGS, 1, asked)).responses
    return found
