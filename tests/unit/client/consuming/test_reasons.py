"""The first line of a job's error names its causes."""

import asyncio

from distlog.client.consuming.reasons import REASON_LENGTH_MAX, reason_text


def caused(error, cause):
    error.__cause__ = cause
    return error


def test_causes_precede_further_lines():
    error = caused(RuntimeError("cannot send\nto ann"), OSError("smtp\nis down"))
    assert reason_text(error) == "RuntimeError: cannot send, from OSError: smtp is down\nto ann"


def test_group_names_each_different_member():
    inner = ExceptionGroup("inner", [OSError("a"), caused(KeyError("b"), OSError("c"))])
    text = reason_text(ExceptionGroup("outer", [OSError("a"), inner]))
    assert text.split(", from ")[1:] == ["OSError: a", "KeyError: 'b'", "OSError: c"]


def test_context_counts_unless_it_is_suppressed():
    error = ValueError("bad")
    error.__context__ = OSError("secret")
    assert reason_text(error) == "ValueError: bad, from OSError: secret"
    assert reason_text(caused(error, None)) == "ValueError: bad"
    assert reason_text(caused(TimeoutError(), asyncio.CancelledError())) == "TimeoutError"


def test_long_circular_chain_keeps_its_root():
    error = root = OSError("smtp is down \udc80")
    for number in range(20):
        error = caused(RuntimeError(str(number) * 5000), error)
    root.__cause__ = error
    text = reason_text(error)
    assert text.endswith("from OSError: smtp is down \\udc80")
    assert len(text) <= REASON_LENGTH_MAX
