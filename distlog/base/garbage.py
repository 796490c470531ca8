"""Tells whether the garbage collector runs."""

import gc
from collections import OrderedDict
from typing import Any

# The phases of a collection.  The present one comes last.
_phases = OrderedDict.fromkeys(("start", "stop"))


def watch_collections() -> None:
    """Let `is_collecting` see all further collections."""
    # A callback in Python would run signal handlers, and the collector would swallow a Ctrl-C.
    # The collector's second argument is a dict that is never empty, and so means `last=True`.
    note_phase: Any = _phases.move_to_end
    if note_phase not in gc.callbacks:
        gc.callbacks.append(note_phase)


def is_collecting() -> bool:
    """Tell whether any thread runs a cyclic collection."""
    return list(_phases)[-1] == "start"
