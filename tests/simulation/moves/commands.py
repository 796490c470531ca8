"""Runs an operator's commands at simulated shards, also those that a message advises."""

import re
import shlex

from distlog.cli.admin import moves, queue, shard, topic, transaction
from distlog.cli.common.arguments import CommandParser

COMMANDS = {"topic": topic, "shard": shard, "queue": queue, "transaction": transaction}
SHARD_ACTIONS = {
    "list": shard.list_shards,
    "moves": moves.show_moves,
    "drain": moves.undo_drain,
    "discard": shard.discard,
}


def parsed(command):
    name, *arguments = shlex.split(command)
    parser = CommandParser()
    COMMANDS[name].add_arguments(parser)
    return parser.parse_args(arguments)


async def run_command(client, command):
    """Run a command, and return its exit code."""
    namespace = parsed(command)
    if namespace.action == "move" or (namespace.action == "drain" and not namespace.undo):
        return await moves.MoveCommand(client, namespace).run()
    module = COMMANDS[command.split()[0]]
    actions = SHARD_ACTIONS if module is shard else module.ACTIONS
    _, text = await actions[namespace.action](client, namespace)
    print(text)
    return 0


def advised(message):
    """Return the commands in a message."""
    return re.findall(r"`distlog ([^`]+)`", str(message))
