"""Output for people: errors, notes, progress, tables, and confirmations of permanent changes."""

import argparse
import asyncio
import contextlib
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TextIO

from distlog.base.display import size_text
from distlog.errors import ConfigurationInvalid

PROGRESS_INTERVAL_S = 0.25
# Back to the beginning of the line, and clear it.
CLEAR_LINE = "\r\x1b[K"
BOLD = "\x1b[1m"
RED = "\x1b[1;31m"
PLAIN = "\x1b[0m"


def styled(text: str, style: str, stream: TextIO | None) -> str:
    """Return text in a style if the terminal shows it and NO_COLOR is not set (no-color.org)."""
    is_plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
    if is_plain or not is_terminal(stream):
        return text
    return f"{style}{text}{PLAIN}"


def print_error(text: str) -> None:
    """Print one line to standard error."""
    beginning = styled("distlog: error:", RED, sys.stderr)
    write_line(sys.stderr, f"{beginning} {' '.join(text.split())}")


def print_note(text: str) -> None:
    """Print one line to standard error, but only on a terminal."""
    if is_terminal(sys.stderr):
        write_line(sys.stderr, text)


def print_waiting(text: str) -> None:
    """Print a remark that says what the command waits for."""
    print_remark(f"waiting {text}")


def print_warning(text: str) -> None:
    """Print one line to standard error about a probable mistake that does not stop the command."""
    print_remark(f"warning: {text}")


def print_remark(text: str) -> None:
    """Print one line that is not an error to standard error, with or without a terminal."""
    # Overwrite a progress line.
    beginning = CLEAR_LINE if is_terminal(sys.stderr) else ""
    write_line(sys.stderr, f"{beginning}distlog: {' '.join(text.split())}")


def write_line(stream: TextIO | None, text: str) -> None:
    # The stream is None if standard error is closed.  Then there is nobody to tell.
    if stream is not None:
        with contextlib.suppress(OSError, ValueError):
            stream.write(text + "\n")
            stream.flush()


def is_terminal(stream: TextIO | None) -> bool:
    try:
        return stream is not None and stream.isatty()
    except ValueError:
        return False


@contextlib.asynccontextmanager
async def progress(text: Callable[[], str]) -> AsyncIterator[None]:
    """Show and update `text()` on the terminal while the body runs.  Do nothing without one."""
    if not is_terminal(sys.stderr):
        yield
        return

    async def show() -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            sys.stderr.write(CLEAR_LINE + text())
            sys.stderr.flush()

    showing = asyncio.create_task(show())
    try:
        yield
    finally:
        showing.cancel()
        sys.stderr.write(CLEAR_LINE)
        sys.stderr.flush()


def clear_progress() -> None:
    """Remove the line of `progress`, before a line of standard output."""
    if is_terminal(sys.stderr):
        sys.stderr.write(CLEAR_LINE)
        sys.stderr.flush()


def abandon_stdout() -> None:
    """Redirect standard output to /dev/null, so that flushing its buffer cannot fail or block."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())
        os.close(nowhere)


# --- Progress of known size -----------------------------------------------------------------------


BAR_WIDTH = 24


class ProgressBar:
    """Shows how many bytes of a known total are done."""

    def __init__(self, done: str) -> None:
        """Prepare a bar.  `done` is the word after the sizes, such as "checked"."""
        self._done = done
        self._shown = is_terminal(sys.stderr)
        self._next = 0.0

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, *_: object) -> None:
        if self._shown:
            sys.stderr.write(CLEAR_LINE)
            sys.stderr.flush()

    def of(self, path: str, suffix: str) -> Callable[[int], None]:
        """Return a function that shows how many bytes of some files are done.

        The total is the size of all files below `path` that have this suffix.
        """
        if not self._shown:
            return lambda size: None
        name = os.path.basename(path.rstrip("/")) or path
        total = sum(
            os.path.getsize(os.path.join(directory, file))
            for directory, _, files in os.walk(path)
            for file in files
            if file.endswith(suffix)
        )
        show = self.sized(name)
        return lambda size: show(size, total)

    def sized(self, name: str) -> Callable[[int, int], None]:
        """Return a function that takes the number of bytes done, and their total."""

        def show(size: int, total: int) -> None:
            if self._shown and time.monotonic() >= self._next:
                self._next = time.monotonic() + PROGRESS_INTERVAL_S
                sys.stderr.write(f"{CLEAR_LINE}{line(name, size, total)} {self._done}")
                sys.stderr.flush()

        return show


def line(name: str, size: int, total: int) -> str:
    """Return the bar, the percentage and the sizes."""
    share = min(1.0, size / total) if total else 1.0
    full = int(share * BAR_WIDTH)
    bar = "#" * full + "." * (BAR_WIDTH - full)
    return f"{name}: [{bar}] {share:4.0%} {size_text(min(size, total))} of {size_text(total)}"


# --- Tables ---------------------------------------------------------------------------------------


# The cell of a value that is not known.
UNKNOWN = "-"


def table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return lines with aligned columns, for standard output."""
    lines = [columns, *rows]
    widths = [max(len(line[column]) for line in lines) for column in range(len(columns))]
    headings, *others = (
        "  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    )
    return "\n".join((styled(headings, BOLD, sys.stdout), *others))


def cell(number: int | None) -> str:
    """Return a number for a table."""
    return UNKNOWN if number is None else str(number)


# --- Confirmation ---------------------------------------------------------------------------------


def add_yes_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--yes", action="store_true", help="do not ask")


def is_confirmed(warning: str, node_id: str, *, yes: bool) -> bool:
    """Print a warning; return whether to continue.

    Raises ConfigurationInvalid if there is neither `yes` nor a terminal.
    """
    print(warning)
    if yes:
        return True
    if not sys.stdin.isatty():
        raise ConfigurationInvalid("--yes", "is required without a terminal")
    print(f"type {node_id} to continue: ", end="", flush=True)
    if sys.stdin.readline().strip() == node_id:
        return True
    print("nothing was changed")
    return False
