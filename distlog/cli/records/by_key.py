"""`distlog consume --key`: prints the records of one key, from a topic with a key index."""

from __future__ import annotations

import argparse
import os
from typing import TYPE_CHECKING

from distlog.errors import ConfigurationInvalid, OffsetOutOfRange

if TYPE_CHECKING:
    from distlog.client import Client, Record


def check_key_arguments(namespace: argparse.Namespace) -> None:
    """Raise ConfigurationInvalid for flags that do not go with --key."""
    given = {
        "--group": namespace.group is not None,
        "--partition": namespace.partition is not None,
        "--until": namespace.until is not None,
        "--follow": namespace.follow,
    }
    for flag, is_given in given.items():
        if is_given:
            raise ConfigurationInvalid(flag, "does not go with --key")
    if namespace.start not in (None, "start") and not namespace.start.isdecimal():
        raise ConfigurationInvalid("--from", "must be an offset or start with --key")


async def records_of_key(client: Client, namespace: argparse.Namespace) -> list[Record]:
    """Return the records to print.  Without --from, they are complete, or this raises."""
    topic = namespace.topic
    key = os.fsencode(namespace.key)
    if namespace.last == 1:
        last = await client.last_record(topic, key)
        records = [] if last is None else [last]
    elif namespace.last is not None:
        records = await client.history(topic, key, start="earliest")
        records = records[max(0, len(records) - namespace.last) :]
    elif namespace.start == "start":
        records = await client.history(topic, key, start="earliest")
    else:
        try:
            records = await client.history(topic, key, start=int(namespace.start or 0))
        except OffsetOutOfRange as error:
            if error.offset >= error.start_offset:
                raise
            problem = (
                f"the key's partition was trimmed to offset {error.start_offset}, so records may "
                "be missing: give --from start to print the rest"
            )
            raise ConfigurationInvalid("--key", problem) from None
    return records[: namespace.count]
