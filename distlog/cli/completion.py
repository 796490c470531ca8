"""Print the completion script for a shell, which completes the commands and flags of distlog.

Add the line for your shell from the examples to its start-up file.
"""

import argparse

EXAMPLES = (
    'eval "$(distlog completion bash)"     # in ~/.bashrc',
    'eval "$(distlog completion zsh)"      # in ~/.zshrc, after compinit',
    "distlog completion fish | source      # in ~/.config/fish/config.fish",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("shell", choices=("bash", "zsh", "fish"), help="your shell")


def run(namespace: argparse.Namespace) -> int:
    import argcomplete

    print(argcomplete.shellcode(["distlog"], shell=namespace.shell))
    return 0
