"""A job's error names its causes, after its own type and message."""

import asyncio
import sysconfig

import pytest

from distlog.client.consuming.reasons import REASON_LENGTH_MAX, headline, reason_text


def caused(error, cause):
    error.__cause__ = cause
    return error


def test_causes_leave_the_message_unchanged():
    error = caused(RuntimeError("cannot send\nto ann"), OSError("smtp\nis down"))
    text = reason_text(error)
    assert text == "RuntimeError: cannot send\nto ann\ncaused by OSError: smtp is down"
    assert headline(text) == "RuntimeError: cannot send, caused by OSError: smtp is down"


def test_group_names_each_different_member():
    inner = ExceptionGroup("inner", [OSError("a"), caused(KeyError("b"), OSError("c"))])
    text = reason_text(ExceptionGroup("outer", [OSError("a"), inner]))
    assert text.split("\ncaused by ")[1:] == ["OSError: a", "KeyError: 'b'", "OSError: c"]


def test_context_counts_unless_it_is_suppressed():
    error = ValueError("bad")
    error.__context__ = OSError("secret")
    assert reason_text(error) == "ValueError: bad\ncaused by OSError: secret"
    assert reason_text(caused(error, None)) == "ValueError: bad"
    assert reason_text(caused(TimeoutError(), asyncio.CancelledError())) == "TimeoutError"


def test_long_circular_chain_keeps_its_root():
    error = root = OSError("smtp is down \udc80")
    for number in range(20):
        error = caused(RuntimeError(str(number) * 5000), error)
    root.__cause__ = error
    text = reason_text(error)
    assert text.endswith("caused by OSError: smtp is down \\udc80")
    assert len(text) <= REASON_LENGTH_MAX


def calling(file, name, inner):
    """Return a function in this file, which calls `inner`."""
    names = {"inner": inner}
    exec(compile(f"def {name}(): inner()", file, "exec"), names)
    return names[name]


@pytest.mark.parametrize("depth", [0, 1, 100, 199])
def test_long_traceback_keeps_the_programs_frames_and_both_ends(depth):
    library = f"{sysconfig.get_path('purelib')}/orm.py"
    call = calling(library, "deepest", {}.popitem)
    for number in reversed(range(200)):
        call = calling("/app/shop.py" if number == depth else library, f"step_{number}", call)
    with pytest.raises(KeyError) as caught:
        call()
    text = reason_text(caught.value)
    assert f'"/app/shop.py", line 1, in step_{depth}\n' in text
    assert "in step_2\n" in text
    assert "\n  ...\n" in text
    assert text.endswith("in deepest")
    assert len(text) <= REASON_LENGTH_MAX
