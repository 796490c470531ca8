"""Turns the reason of a job's failure into the text for its dead letter and the list of jobs."""

from __future__ import annotations

import traceback

# The most characters of a reason that a dead letter keeps.
REASON_LENGTH_MAX = 4096
# A text names this many of the deepest causes, among the first that the search finds.
CAUSE_COUNT_MAX = 4
SEARCHED_COUNT_MAX = 100
CAUSE_LENGTH_MAX = 250


def reason_text(reason: object) -> str:
    """Return a reason that fits into a dead letter."""
    text = _error_text(reason) if isinstance(reason, BaseException) else str(reason)
    return text.encode(errors="backslashreplace").decode()[:REASON_LENGTH_MAX]


def _error_text(error: BaseException) -> str:
    """Return the type and the message of an error, and then the end of its traceback.

    The causes are in the first line, because tables show only that line.
    """
    first_line, _, rest = _summary(error)[: REASON_LENGTH_MAX // 2].partition("\n")
    causes = [" ".join(_summary(each)[:CAUSE_LENGTH_MAX].split()) for each in _causes_of(error)]
    for cause in list(dict.fromkeys(causes))[-CAUSE_COUNT_MAX:]:
        first_line += f", from {cause}"
    head = f"{first_line}\n{rest}"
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
