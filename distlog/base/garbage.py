"""Pauses the garbage collector around calls that Python 3.11 cannot combine with a collection."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def paused_gc() -> Iterator[None]:
    """Pause the garbage collector, for `sys._current_frames` or `ast.parse`.

    Python 3.11 can deadlock if it collects garbage in `sys._current_frames`:
    https://github.com/python/cpython/issues/106883
    """
    with contextlib.ExitStack() as cleanup:
        if gc.isenabled():
            cleanup.callback(gc.enable)
            gc.disable()
        yield
