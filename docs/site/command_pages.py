"""The reference of the commands, in Markdown, from their parsers."""

import argparse
import re
from collections.abc import Iterator

from distlog.cli.common.arguments import CommandParser, add_server_argument
from distlog.cli.main import COMMANDS, parser_of

SHARED_LINK = "Also takes the [flags for the connection](index.md#flags-for-the-connection)."


def command_pages() -> dict[str, str]:
    """Return the pages by their paths below docs/reference."""
    connecting = CommandParser()
    add_server_argument(connecting)
    shared = argument_texts(connecting)
    rows = [f"| [{each.name}]({each.name}.md) | {each.summary} |" for each in COMMANDS]
    index = [
        "# Commands",
        "`distlog help COMMAND` explains a command, and `distlog version` prints the version.",
        "\n".join(["| command | |", "|---|---|", *rows]),
        "## Flags for the connection",
        *shared,
        "\n".join(["```{toctree}", ":hidden:", "", *(each.name for each in COMMANDS), "```"]),
    ]
    pages = {"commands/index.md": "\n\n".join(index)}
    for each in COMMANDS:
        pages[f"commands/{each.name}.md"] = "\n\n".join(section(parser_of(each), "#", shared))
    return pages


def section(parser: CommandParser, heading: str, shared: list[str]) -> Iterator[str]:
    """Yield the paragraphs about a command, and then those about each of its actions."""
    yield f"{heading} {parser.prog}"
    yield escaped(parser.description or "")
    yield f"`{usage_of(parser)}`"
    if parser.examples:
        yield "\n".join(["```", *parser.examples, "```"])
    arguments = argument_texts(parser)
    if set(shared) <= set(arguments):
        arguments = [each for each in arguments if each not in shared] + [SHARED_LINK]
    yield from arguments
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            # An alias has the same parser as its action.
            for each in dict.fromkeys(action.choices.values()):
                yield from section(each, f"{heading}#", shared)


def usage_of(parser: CommandParser) -> str:
    """Return the usage without the optional flags, which the page lists below it."""
    groups = [each for each in parser._mutually_exclusive_groups if each.required]
    choices = [each for group in groups for each in group._group_actions]
    shown = [
        each
        for each in parser._actions
        if each.required or each in choices or not each.option_strings
    ]
    formatter = parser._get_formatter()
    formatter.add_usage(None, shown, groups, prefix="")
    return " ".join([*formatter.format_help().split(), "[FLAGS]"])


def argument_texts(parser: CommandParser) -> list[str]:
    """Return each argument and action with its help, as an item of a definition list."""
    formatter = parser._get_formatter()
    texts = []
    for action in sorted(parser._actions, key=lambda each: bool(each.option_strings)):
        for each in getattr(action, "_choices_actions", [action]):
            if each.dest != "help" and each.help != argparse.SUPPRESS:
                name = formatter._format_action_invocation(each)
                assert each.help, f"{name} of {parser.prog} needs a help text"
                texts.append(f"`{name}`\n: {escaped(formatter._expand_help(each))}")
    return texts


def escaped(text: str) -> str:
    """Return a help text as Markdown.  Only its backticks are markup."""
    pattern = r"(`[^`]*`)|[\\*_<\[]|^[-+#>]"
    return re.sub(pattern, lambda found: found[1] or f"\\{found[0]}", text)
