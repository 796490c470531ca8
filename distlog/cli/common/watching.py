"""Shows a view again and again until Ctrl-C."""

import argparse
import asyncio
import contextlib
import shutil
import sys
from collections.abc import Awaitable, Callable

from distlog.cli.common.terminal import is_terminal
from distlog.errors import ConfigurationInvalid, DistlogError

INTERVAL_S = 2.0
INTERVAL_MIN_S = 0.5
INTERVAL_MAX_S = 3600.0
# Terminal codes: move to the upper left corner, clear the rest of a line, clear everything below.
HOME = "\x1b[H"
CLEAR_LINE = "\x1b[K"
CLEAR_BELOW = "\x1b[J"


def interval(text: str) -> float:
    """Parse the seconds between two updates."""
    with contextlib.suppress(ValueError):
        value = float(text)
        if INTERVAL_MIN_S <= value <= INTERVAL_MAX_S:
            return value
    raise argparse.ArgumentTypeError(
        f"must be a number of seconds from {INTERVAL_MIN_S:g} to {INTERVAL_MAX_S:g}, not {text!r}"
    )


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--watch",
        nargs="?",
        type=interval,
        const=INTERVAL_S,
        metavar="SECONDS",
        help="update the output until Ctrl-C, on a terminal (every %(const)g seconds)",
    )


def run(namespace: argparse.Namespace, view: Callable[[], Awaitable[str]]) -> int:
    """Show the result of `view()` until Ctrl-C, which is not an error here.

    Raises ConfigurationInvalid without a terminal.
    """
    if namespace.json or not is_terminal(sys.stdout):
        problem = "needs a terminal: leave it out, and run the command again with --json"
        raise ConfigurationInvalid(key="--watch", problem=problem)
    try:
        asyncio.run(_watch(namespace.watch, view))
    except KeyboardInterrupt:
        print()
    return 0


def fitting(text: str, width: int, height: int) -> list[str]:
    """Return the lines that fit the terminal.  If some do not, the last line counts them."""
    lines = [line[:width] for line in text.splitlines()]
    if len(lines) <= height:
        return lines
    kept = lines[: max(0, height - 1)]
    return [*kept, f"... {len(lines) - len(kept)} more lines, without --watch"]


async def _watch(interval_s: float, view: Callable[[], Awaitable[str]]) -> None:
    while True:
        try:
            text = await view()
        except DistlogError as error:
            # Show the error and continue: an outage is just what a user wants to watch.
            text = str(error)
        size = shutil.get_terminal_size()
        lines = [
            *fitting(text, size.columns, size.lines - 3),
            "",
            f"every {interval_s:g} s; Ctrl-C ends it",
        ]
        # Overwrite the lines: clearing the screen first would flicker.
        print(HOME + f"{CLEAR_LINE}\n".join(lines) + CLEAR_BELOW, end="", flush=True)
        await asyncio.sleep(interval_s)
