"""Manage users who log in with a password, with Kafka clients or by gRPC.

The ACL rules of `distlog acl` say what a user may do. They use the user's name in the same way as
the subject of a certificate.
"""

from __future__ import annotations

import argparse
import asyncio
import getpass
import sys
from typing import TYPE_CHECKING

from distlog.cli.common.arguments import add_action
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import is_terminal
from distlog.errors import ConfigurationInvalid
from distlog.security.key_files import read_password

if TYPE_CHECKING:
    from distlog.client import Client

EXAMPLES = (
    "distlog user add alice                            # asks for the password",
    "distlog user add alice --new-password-file FILE   # or - for standard input",
    "distlog user remove alice                         # also closes alice's connections",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="command", required=True, metavar="ACTION")
    add = add_action(actions, "add", "add a user, or change a password", EXAMPLES[0], EXAMPLES[1])
    add.add_argument(
        "name", metavar="NAME", help="name of the user, which ACL rules use as the principal"
    )
    add.add_argument(
        "--new-password-file",
        metavar="FILE",
        help=(
            "file with the password in one line, not readable by everyone; - for standard input. "
            "Without this flag, the command asks for the password"
        ),
    )
    remove = add_action(
        actions, "remove", "remove a user, and close the user's connections", EXAMPLES[2]
    )
    remove.add_argument("name", metavar="NAME", help="name of the user")
    add_action(actions, "list", "show the users", "distlog user list")


def run(namespace: argparse.Namespace) -> int:
    if namespace.command == "add":
        # Ask before calling the cluster, because typing may take long.
        namespace.new_password = new_password(namespace.new_password_file)
    asyncio.run(act(namespace))
    return 0


async def act(namespace: argparse.Namespace) -> None:
    """Run the action, and print its result."""
    await print_action(namespace, result_of)


async def result_of(client: Client, namespace: argparse.Namespace) -> ActionResult:
    """Return the result of an action for --json, and as text."""
    if namespace.command == "add":
        await client.set_user(namespace.name, namespace.new_password)
        return {"user": namespace.name}, f"{namespace.name} can log in with that password"
    if namespace.command == "remove":
        await client.remove_user(namespace.name)
        return {"user": namespace.name}, f"{namespace.name} is removed"
    users = await client.list_users()
    fields = {"users": [{"user": each.name, "mechanisms": each.mechanisms} for each in users]}
    return fields, "\n".join([each.name for each in users] or ["# there are no users"])


def new_password(path: str | None) -> str:
    """Return the password from a file, or ask for it twice on the terminal.

    Raises ConfigurationInvalid.
    """
    if path is not None:
        return read_password("--new-password-file", path)
    if not is_terminal(sys.stdin):
        problem = "is required without a terminal: give a file, or - for standard input"
        raise ConfigurationInvalid("--new-password-file", problem)
    password = getpass.getpass("Password: ")
    if getpass.getpass("Again: ") != password:
        raise ConfigurationInvalid("password", "the two passwords differ: try again")
    return password
