"""The entry point of `distlog`: runs a command, and turns any error into one line and a code."""

import gc
import importlib
import logging
import os
import secrets
import sys
import traceback
from collections.abc import Sequence
from dataclasses import dataclass

from distlog.base.display import os_problem
from distlog.base.version import __version__
from distlog.cli.common.arguments import CommandParser, late
from distlog.cli.common.signals import EXIT_INTERRUPTED, TerminationFlag, exit_on_signals
from distlog.cli.common.streams import prepare_streams
from distlog.cli.common.terminal import abandon_stdout, print_error
from distlog.errors import ConfigurationInvalid, DistlogError
from distlog.node.config import check_environment, nearest
from distlog.security.ciphers import CIPHERS_VARIABLE, NO_CIPHER

EXIT_FINE = 0
EXIT_FAILED = 1
EXIT_USAGE = 2
# The shell sets these variables when it asks for completions.
ASKED_VARIABLE = "_ARGCOMPLETE"
LINE_VARIABLE = "COMP_LINE"
# How many new objects trigger a garbage collection.
# With Python's default, collections take a tenth of the time of the imports.
GARBAGE_THRESHOLD = 50_000


@dataclass(frozen=True, slots=True)
class Command:
    """A command, and the module that implements it."""

    name: str
    module: str
    summary: str


COMMANDS = (
    Command("serve", "distlog.cli.serve", "run a node"),
    Command(
        "produce", "distlog.cli.records.produce", "append each line of a file or a pipe as a record"
    ),
    Command("consume", "distlog.cli.records.consume", "print records"),
    Command("get", "distlog.cli.records.get", "print the latest value of a key"),
    Command(
        "export",
        "distlog.cli.records.export",
        "write a topic as Parquet files, to a directory or a bucket",
    ),
    Command(
        "mirror",
        "distlog.cli.mirror",
        "copy topics and groups from Kafka or another distlog, with the same offsets",
    ),
    Command("cluster", "distlog.cli.admin.cluster", "show the nodes, and change the members"),
    Command("shard", "distlog.cli.admin.shard", "list, remove and replace shards"),
    Command("doctor", "distlog.cli.admin.doctor", "find what is wrong with a running cluster"),
    Command(
        "leave", "distlog.cli.admin.leave", "remove a running node from its cluster, and stop it"
    ),
    Command(
        "topic",
        "distlog.cli.admin.topic",
        "list, create, describe, configure, trim and delete topics",
    ),
    Command(
        "group",
        "distlog.cli.admin.group",
        "list, describe, reset and delete consumer groups",
    ),
    Command(
        "queue",
        "distlog.cli.admin.queue",
        "show and change queues, and send their dead letters back",
    ),
    Command(
        "transaction",
        "distlog.cli.admin.transaction",
        "list, describe and abort the open transactions of Kafka producers",
    ),
    Command("schema", "distlog.cli.admin.schema", "list, register, check and import schemas"),
    Command("acl", "distlog.cli.admin.acl", "add, remove and list ACL rules: who may do what"),
    Command("user", "distlog.cli.admin.user", "add, remove and list users with passwords"),
    Command("quota", "distlog.cli.admin.quota", "limit what clients use, and show who uses what"),
    Command(
        "whoami", "distlog.cli.admin.whoami", "show your principal, groups, ACL rules and quotas"
    ),
    Command("certs", "distlog.cli.admin.certs", "make certificates for testing"),
    Command(
        "bench", "distlog.cli.bench.command", "measure the throughput and the latency of a cluster"
    ),
    Command(
        "backup",
        "distlog.cli.backup.command",
        "back up a running cluster; list, verify and prune backups",
    ),
    Command("restore", "distlog.cli.backup.restore_command", "start a new cluster from a backup"),
    Command(
        "inspect",
        "distlog.cli.offline.inspect",
        "show the contents of the data directory of a stopped node",
    ),
    Command(
        "verify",
        "distlog.cli.offline.verify",
        "check the data directory of a stopped node",
    ),
    Command(
        "recover",
        "distlog.cli.offline.recover",
        "continue with one node after the loss of most voters",
    ),
    Command(
        "move-journal",
        "distlog.cli.offline.move_journal",
        "move the journal of a stopped node to another disk, or back",
    ),
    Command("completion", "distlog.cli.completion", "print the completion script for a shell"),
    Command(
        "import",
        "distlog.cli.offline.import_legacy",
        "import a data directory of the system that preceded distlog",
    ),
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command line and return its exit code.  Raises nothing.

    Args:
        arguments: None for the arguments of this process.  `main` then also prepares the process's
            streams and signals.
    """
    if arguments is not None:
        return exit_code_of(arguments)
    gc.set_threshold(GARBAGE_THRESHOLD)
    if ASKED_VARIABLE in os.environ:
        complete()
    arguments = sys.argv[1:]
    prepare_streams()
    termination = TerminationFlag()
    try:
        if arguments[:1] == ["serve"]:
            exit_on_signals()
        else:
            termination.listen()
        code = exit_code_of(arguments)
        # Python's exit would search all modules for garbage.  The command has closed its files.
        gc.freeze()
        return termination.finish(code)
    except KeyboardInterrupt:
        # The signal came just before or after the command.
        return termination.finish(EXIT_INTERRUPTED)


def complete() -> None:
    """Print the completions that the shell asks for, and end the process."""
    import argcomplete

    typed = os.environ.get(LINE_VARIABLE, "").split()
    parser = CommandParser(prog="distlog")
    found = parser.add_subparsers()
    for command in COMMANDS:
        sub_parser = found.add_parser(command.name, help=command.summary)
        if command.name in typed:
            importlib.import_module(command.module).add_arguments(sub_parser)
    argcomplete.autocomplete(parser)


def exit_code_of(arguments: Sequence[str]) -> int:
    """Run a command line; convert every exception to one line and an exit code."""
    try:
        return reported(arguments)
    except KeyboardInterrupt:
        # The signal may also come while an error is printed, because a program that starts several
        # nodes interrupts all of them when one fails.
        return EXIT_INTERRUPTED


def reported(arguments: Sequence[str]) -> int:
    """Run a command line, print its error if it has one, and return the exit code."""
    try:
        return run(arguments)
    except DistlogError as error:
        print_error(str(error))
        return EXIT_USAGE if isinstance(error, ConfigurationInvalid) else EXIT_FAILED
    except BrokenPipeError:
        # The reader of the output has closed it.
        abandon_stdout()
        return EXIT_FINE
    except OSError as error:
        abandon_stdout()
        what = f"{error.filename}: " if error.filename else ""
        print_error(f"{what}{os_problem(error)}")
        return EXIT_FAILED
    except Exception as error:
        report_mistake(error)
        return EXIT_FAILED


def run(arguments: Sequence[str]) -> int:
    """Run a command line and flush its output.  Raises the errors of both."""
    try:
        code = run_command(arguments)
    except SystemExit as end:
        # argparse has printed the help.
        code = end.code if isinstance(end.code, int) else EXIT_FINE
    sys.stdout.flush()
    return code


def run_command(arguments: Sequence[str]) -> int:
    if not __debug__:
        problem = "removes checks that distlog needs: start it without -O and PYTHONOPTIMIZE"
        raise ConfigurationInvalid("python -O", problem)
    check_environment(os.environ)
    name, *rest = late(arguments) or ["--help"]
    if name == "help" and rest:
        # `help topic create` is `topic create --help`.
        name, *rest = [*rest, "--help"]
    if name in ("-h", "--help", "help"):
        print(overview())
        return EXIT_FINE if arguments else EXIT_USAGE
    if name in ("--version", "version"):
        print(f"distlog {__version__}")
        return EXIT_FINE
    command = find(name)
    prepare_libraries()
    module = importlib.import_module(command.module)
    code: int = module.run(parser_of(command).parse(late(rest)))
    return code


def parser_of(command: Command) -> CommandParser:
    module = importlib.import_module(command.module)
    parser = CommandParser(
        prog=f"distlog {command.name}", description=module.__doc__, examples=module.EXAMPLES
    )
    module.add_arguments(parser)
    return parser


def prepare_libraries() -> None:
    """Silence the logs of libraries, and allow only TLS 1.3.

    Our own errors already contain what the libraries report.  `serve` configures its own log.
    """
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # Like GRPC_VERBOSITY, this must be set before gRPC is loaded.
    os.environ[CIPHERS_VARIABLE] = NO_CIPHER
    # NumPy would start a thread for each core, and no command uses them.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    if not os.environ.get("DISTLOG_DEBUG"):
        logging.basicConfig(handlers=[logging.NullHandler()])


def find(name: str) -> Command:
    """Return the command with that name.

    Raises ConfigurationInvalid, which suggests the nearest command.
    """
    for command in COMMANDS:
        if command.name == name:
            return command
    hint = nearest(name, [command.name for command in COMMANDS]) or "; see distlog --help"
    raise ConfigurationInvalid(name, f"there is no such command{hint}")


def overview() -> str:
    """Return the help of `distlog` itself."""
    rows = [f"  {command.name:<12} {command.summary}" for command in COMMANDS]
    return "\n".join(
        [
            "usage: distlog COMMAND ...",
            "",
            "A distributed commit log for gRPC and Kafka clients, replicated with Raft.",
            "",
            *rows,
            "",
            "`distlog help COMMAND` explains the flags of a command. `distlog version` prints "
            "the version.",
        ]
    )


def report_mistake(error: Exception) -> None:
    """Print one line for an unexpected exception, and the traceback if DISTLOG_DEBUG is set."""
    if os.environ.get("DISTLOG_DEBUG"):
        traceback.print_exception(error)
    incident_id = secrets.token_hex(4)
    print_error(
        f"internal error, incident {incident_id}: {type(error).__name__}: {error}. Run the command "
        "again with DISTLOG_DEBUG=1, and please report it with the output"
    )
