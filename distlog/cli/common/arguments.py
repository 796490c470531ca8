"""The parser of the commands, and the flags of all commands that talk to a cluster."""

from __future__ import annotations

import argparse
import contextlib
import math
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from distlog.base.addresses import (
    DEFAULT_SERVERS,
    INSECURE_PASSWORDS_VARIABLE,
    PASSWORD_VARIABLE,
    SERVER_VARIABLE,
    TOKEN_VARIABLE,
    USER_VARIABLE,
    tls_variable,
)
from distlog.errors import ConfigurationInvalid, InvalidRequest
from distlog.node.config import nearest, parse_address
from distlog.state.ids import SHARD_COUNT_MAX

if TYPE_CHECKING:
    from distlog.client import Client
    from distlog.client.transport.placement import TopicPart

TLS_FILES = {
    "ca": (
        "CA certificates (PEM) that sign the nodes' certificates; for clusters with certificates"
    ),
    "cert": "your certificate in PEM",
    "key": "the private key of --tls-cert in PEM",
}
HELP_WIDTH = 100
EXAMPLES = "examples:"
# Flags that may also stand before the command, or before its action.
EARLY_FLAGS = ("--server", *(f"--tls-{name}" for name in TLS_FILES))
# Other names of actions, as other tools spell them.
ALIASES = {"list": ["ls"], "delete": ["rm"], "remove": ["rm"]}
# The largest partition number.
PARTITION_MAX = (1 << 15) - 1
# Default time limit of one action, including its retries.
ACTION_TIMEOUT_S = 30.0


class HelpFormatter(argparse.HelpFormatter):
    """Prints the help in one width on every terminal, so that it can be compared and quoted."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=34, width=HELP_WIDTH)

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        # Examples keep their lines.
        return text if text.startswith(EXAMPLES) else super()._fill_text(text, width, indent)


class CommandParser(argparse.ArgumentParser):
    """A parser that raises ConfigurationInvalid instead of exiting, and refuses abbreviations."""

    def __init__(self, *, examples: Sequence[str] = (), **options: Any) -> None:
        """Make a parser.  `examples` are command lines for the help, with optional comments."""
        epilog = "\n  ".join((EXAMPLES, *examples)) if examples else None
        options["color"] = False
        super().__init__(
            formatter_class=HelpFormatter, allow_abbrev=False, epilog=epilog, **options
        )
        self.examples = examples
        # The action to run if the command line names none; "" if it must name an action.
        self.default_action = ""

    def error(self, message: str) -> NoReturn:
        # argparse says "argument --count: invalid int value: 'x'".
        argument, colon, problem = message.removeprefix("argument ").partition(": ")
        if message.startswith("argument ") and colon:
            # Of "-n/--count", name the long flag.
            flag = argument.rpartition("/")[2] if argument.startswith("-") else argument
            raise ConfigurationInvalid(flag, f"{problem}; see {self.prog} --help")
        raise ConfigurationInvalid(self.prog, f"{message}; see {self.prog} --help")

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Return the arguments.

        Raises ConfigurationInvalid for an unknown flag, and suggests the nearest known flag.
        """
        if self.default_action and arguments and arguments[0] not in self._flags_and_actions():
            arguments = [self.default_action, *arguments]
        namespace, unknown = self.parse_known_args(arguments)
        for argument in unknown:
            flag = argument.partition("=")[0]
            if flag.startswith("-") and flag != "-":
                raise self._chosen(namespace)._unknown_flag(flag)
        if unknown:
            problem = f"one argument too many: {unknown[0]!r}; see {self.prog} --help"
            raise ConfigurationInvalid(self.prog, problem)
        return namespace

    def _chosen(self, namespace: argparse.Namespace) -> CommandParser:
        """Return the parser of the action that the command line names, or else this parser."""
        for action in self._actions:
            if isinstance(action, argparse._SubParsersAction):
                parser: CommandParser = action.choices[getattr(namespace, action.dest)]
                return parser._chosen(namespace)
        return self

    def _unknown_flag(self, flag: str) -> ConfigurationInvalid:
        flags = self.flags()
        if flag in flags:
            return ConfigurationInvalid(flag, f"must come after `{self.prog}`")
        hint = nearest(flag, flags) or f"; see {self.prog} --help"
        return ConfigurationInvalid(flag, f"there is no such flag{hint}")

    def _flags_and_actions(self) -> list[str]:
        """Return the command's own flags, and the names of its actions."""
        names: list[str] = []
        for action in self._actions:
            names.extend(action.option_strings or action.choices or ())
        return names

    def flags(self) -> list[str]:
        """Return all flags of the command and of its actions."""
        flags: list[str] = []
        for action in self._actions:
            flags.extend(action.option_strings)
            if isinstance(action, argparse._SubParsersAction):
                for parser in action.choices.values():
                    flags.extend(parser.flags())
        return flags


def add_server_argument(parser: argparse.ArgumentParser) -> None:
    """Add `--server`, whose default is DISTLOG_SERVER, and the flags for TLS and login."""
    parser.add_argument(
        "--server",
        metavar="HOST:PORT,...",
        default=os.environ.get(SERVER_VARIABLE) or DEFAULT_SERVERS,
        help=(
            "client addresses of one or more nodes; distlog finds the others (default "
            f"{DEFAULT_SERVERS}; {SERVER_VARIABLE})"
        ),
    )

    add_tls_arguments(parser)
    add_login_arguments(parser)


def add_tls_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags for TLS files, whose defaults are the variables DISTLOG_TLS_*."""
    for name, what in TLS_FILES.items():
        parser.add_argument(
            f"--tls-{name}",
            metavar="FILE",
            default=os.environ.get(tls_variable(name)),
            help=f"{what} ({tls_variable(name)})",
        )


def add_login_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags for a login, whose defaults are DISTLOG_LOGIN and other variables."""
    parser.add_argument(
        "--user",
        metavar="NAME",
        default=os.environ.get(USER_VARIABLE),
        help=f"log in with a password as this user ({USER_VARIABLE})",
    )
    parser.add_argument(
        "--password-file",
        metavar="FILE",
        default=os.environ.get(PASSWORD_VARIABLE),
        help=(
            "file with the password in one line, not readable by everyone; - for standard input "
            f"({PASSWORD_VARIABLE})"
        ),
    )
    parser.add_argument(
        "--token-file",
        metavar="FILE",
        default=os.environ.get(TOKEN_VARIABLE),
        help=(
            "log in with the OIDC token in this file, read again when it changes "
            f"({TOKEN_VARIABLE})"
        ),
    )
    parser.add_argument(
        "--insecure-passwords",
        action="store_true",
        default=os.environ.get(INSECURE_PASSWORDS_VARIABLE) == "true",
        help=(
            "send the password or token over an unencrypted connection "
            f"({INSECURE_PASSWORDS_VARIABLE})"
        ),
    )


def add_timeout_argument(
    parser: argparse.ArgumentParser, default_s: float, meaning: str = "time limit in seconds"
) -> None:
    """Add `--timeout`, in seconds."""
    parser.add_argument(
        "--timeout",
        type=seconds,
        default=default_s,
        metavar="SECONDS",
        help=f"{meaning} (default %(default)g)",
    )


def add_timeout_or_inf_argument(
    parser: argparse.ArgumentParser, default_s: float, meaning: str
) -> None:
    """Add `--timeout` for a command that may wait without a limit: in seconds, or inf."""
    parser.add_argument(
        "--timeout",
        type=seconds_or_inf,
        default=default_s,
        metavar="SECONDS|inf",
        help=f"{meaning} (default %(default)g)",
    )


def late(arguments: Sequence[str]) -> list[str]:
    """Move the leading EARLY_FLAGS to the end of the arguments, where the parser accepts them."""
    rest = list(arguments)
    early: list[tuple[str, list[str]]] = []
    while rest and (flag := rest[0].partition("=")[0]) in EARLY_FLAGS:
        count = 1 if "=" in rest[0] else 2
        early.append((flag, rest[:count]))
        del rest[:count]
    # If a flag is given twice, the later one counts.
    given = {argument.partition("=")[0] for argument in rest}
    return rest + [part for flag, parts in early if flag not in given for part in parts]


def add_action(actions: Any, name: str, summary: str, *examples: str) -> argparse.ArgumentParser:
    """Add an action that sends a request to the cluster, and return its parser."""
    parser: argparse.ArgumentParser = actions.add_parser(
        name,
        help=summary,
        description=f"{summary[0].upper()}{summary[1:]}.",
        aliases=ALIASES.get(name, ()),
        examples=examples,
    )
    # Store the action's full name, even if the user typed an alias.
    parser.set_defaults(**{actions.dest: name})
    add_server_argument(parser)
    add_timeout_argument(parser, ACTION_TIMEOUT_S)
    parser.add_argument("--json", action="store_true", help="print JSON")
    return parser


def add_shard_argument(
    parser: argparse.ArgumentParser, meaning: str = "the shard whose nodes are meant (default 0)"
) -> None:
    parser.add_argument("--shard", type=shard_number, metavar="N", help=meaning)


def add_partition_argument(parser: argparse.ArgumentParser, meaning: str) -> None:
    """Add `--partition`, for topics that have several partitions."""
    parser.add_argument("--partition", type=partition, metavar="N", help=meaning)


async def chosen(client: Client, topic: str, partition: int | None) -> TopicPart:
    """Describe the partition that `--partition` names, or all.  Raises PartitionNotFound."""
    from distlog.client.topic_admin import describe_part

    return await describe_part(client, topic, partition)


def require_one(topic: TopicPart, flag: str) -> None:
    """Raise InvalidRequest if `flag` gives an offset and several partitions are chosen."""
    if len(topic.partitions) > 1:
        problem = (
            f"{topic.name} has {topic.partition_count} partitions with separate offsets: choose "
            "one with --partition"
        )
        raise InvalidRequest(flag, problem)


def server_addresses(namespace: argparse.Namespace) -> list[str]:
    """Return the addresses that `--server` names.

    Raises ConfigurationInvalid for an invalid address.
    """
    texts = [text.strip() for text in namespace.server.split(",") if text.strip()]
    try:
        return [str(parse_address(text)) for text in texts or [""]]
    except ValueError as error:
        raise ConfigurationInvalid("--server", f"{error}, not {namespace.server!r}") from error


def seconds(text: str) -> float:
    """Parse a positive number of seconds."""
    with contextlib.suppress(ValueError):
        value = float(text)
        if 0 < value < math.inf:
            return value
    raise argparse.ArgumentTypeError(f"must be a number of seconds above 0, not {text!r}")


def seconds_or_inf(text: str) -> float:
    """Parse a positive number of seconds, or inf for no limit."""
    return math.inf if text == "inf" else seconds(text)


def partition(text: str) -> int:
    """Parse the number of a partition."""
    if text.isdecimal() and len(text) <= len(str(PARTITION_MAX)) and int(text) <= PARTITION_MAX:
        return int(text)
    raise argparse.ArgumentTypeError(f"must be a number from 0 to {PARTITION_MAX}, not {text!r}")


def count(text: str) -> int:
    """Parse a count."""
    if text.isdecimal():
        return int(text)
    raise argparse.ArgumentTypeError(f"must be a number, at least 0, not {text!r}")


def shard_number(text: str) -> int:
    if text.isdecimal() and int(text) < SHARD_COUNT_MAX:
        return int(text)
    raise argparse.ArgumentTypeError(f"must be 0 to {SHARD_COUNT_MAX - 1}, not {text!r}")
