"""Turns the reason of a job's failure into the text for its dead letter and the list of jobs."""

from __future__ import annotations

import traceback

# The most characters of a reason that a dead letter keeps.
REASON_LENGTH_MAX = 4096
# A text names this many of the deepest causes, among the first that the search finds.
CAUSE_COUNT_MAX = 4
SEARCHED_COUNT_MAX = 100
CAUSE_LENGTH_MAX = 250
# The line of each cause begins with these words.  The console's jobs.js knows them too.
CAUSE_PREFIX = "caused by "


def reason_text(reason: object) -> str:
    """Return a reason that fits into a dead letter."""
    text = _error_text(reason) if isinstance(reason, BaseException) else str(reason)
    return text.encode(errors="backslashreplace").decode()[:REASON_LENGTH_MAX]


def headline(reason: str) -> str:
    """Return the first line of a reason, followed by its causes."""
    first_line, *rest = reason.strip().split("\n")
    return ", ".join([first_line, *(line for line in rest if line.startswith(CAUSE_PREFIX))])


def _error_text(error: BaseException) -> str:
    """Return the type and the message of an error, its causes, and the end of its traceback.

    Each cause has a line of its own, because programs compare or parse the first line.
    """
    head = _summary(error)[: REASON_LENGTH_MAX // 2].removesuffix("\n") + "\n"
    causes = [" ".join(_summary(each)[:CAUSE_LENGTH_MAX].split()) for each in _causes_of(error)]
    for cause in list(dict.fromkeys(causes))[-CAUSE_COUNT_MAX:]:
        head += f"{CAUSE_PREFIX}{cause}\n"
    frames = "".join(traceback.format_tb(error.__traceback__))
    room = REASON_LENGTH_MAX - len(head)
    return (head + frames[-room:]).rstrip()


def _summary(error: BaseException) -> str:
    return "".join(traceback.format_exception_only(error))


def _causes_of(error: BaseException) -> list[BaseException]:
    """Return the errors that Python would print with this one, the deepest last."""
    found = [error]
    for parent in found:
        for cause in _direct_causes(parent):
            is_new = all(cause is not other for other in found)
            # The CancelledError behind a timeout explains nothing.
            if isinstance(cause, Exception) and is_new and len(found) < SEARCHED_COUNT_MAX:
                found.append(cause)
    return [each for each in found[1:] if not isinstance(each, BaseExceptionGroup)]


def _direct_causes(error: BaseException) -> list[BaseException | None]:
    members = error.exceptions[:SEARCHED_COUNT_MAX] if isinstance(error, BaseExceptionGroup) else ()
    return [error.__cause__ if error.__suppress_context__ else error.__context__, *members]
