"""Print the completion script for a shell, which completes the commands and flags of distlog.

Add the line for your shell from the examples to its start-up file.
"""

from __future__ import annotations

import argparse
import importlib
import os
from typing import TYPE_CHECKING

from distlog.cli.console.arguments import CommandParser

if TYPE_CHECKING:
    from collections.abc import Sequence

    from distlog.cli.main import Command

EXAMPLES = (
    'eval "$(distlog completion bash)"     # in ~/.bashrc',
    'eval "$(distlog completion zsh)"      # in ~/.zshrc, after compinit',
    "distlog completion fish | source      # in ~/.config/fish/config.fish",
)
# The shell sets it when it asks for completions.
ASKED_VARIABLE, LINE_VARIABLE = "_ARGCOMPLETE", "COMP_LINE"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("shell", choices=("bash", "zsh", "fish"), help="your shell")


def run(namespace: argparse.Namespace) -> int:
    import argcomplete

    print(argcomplete.shellcode(["distlog"], shell=namespace.shell))
    return 0


def complete(commands: Sequence[Command]) -> None:
    """Answer the shell, and end the process."""
    import argcomplete

    typed = os.environ.get(LINE_VARIABLE, "").split()
    parser = CommandParser(prog="distlog")
    found = parser.add_subparsers()
    for command in commands:
        sub_parser = found.add_parser(command.name, help=command.summary)
        if command.name in typed:
            importlib.import_module(command.module).add_arguments(sub_parser)
    argcomplete.autocomplete(parser)
