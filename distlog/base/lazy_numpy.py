"""NumPy, imported at its first use, for the modules that clients share with nodes.

The import would take a quarter of a short command's time, and a client needs NumPy only for
compression and long reads.  A node does not wait for it later, because its storage imports NumPy
directly.
"""

import os
import sys
import threading
from typing import TYPE_CHECKING

__all__ = ["import_numpy", "import_numpy_if_due", "is_numpy_loaded", "note_missed_saving", "np"]

# The import takes about this long.
IMPORT_S = 0.1
# After this time, a caller no longer waits for the import.
IMPORT_TIMEOUT_S = 5.0

# A fork waits while the client's thread imports NumPy.  Otherwise the child would inherit half a
# module, and wait forever for the rest.
_importing = threading.RLock()
os.register_at_fork(
    before=_importing.acquire, after_in_parent=_importing.release, after_in_child=_importing.release
)
# The time that NumPy would have saved so far, and the thread that then imports it.
_missed_s = 0.0
_thread: threading.Thread | None = None


class _LazyNumpy:
    """Stands for the module, and keeps each attribute after its first use."""

    def __getattr__(self, name: str) -> object:
        # Tools that inspect all modules ask each object for names such as `__wrapped__`.
        if name.startswith("_"):
            raise AttributeError(name)
        with _importing:
            import numpy
        found = getattr(numpy, name)
        setattr(self, name, found)
        return found


if TYPE_CHECKING:
    import numpy as np
else:
    np = _LazyNumpy()


def is_numpy_loaded() -> bool:
    """Tell whether the process has imported NumPy."""
    return "numpy" in sys.modules and not _is_importing()


def note_missed_saving(saving_s: float) -> None:
    """Note that some work took `saving_s` longer than with NumPy."""
    global _missed_s
    _missed_s += saving_s


def import_numpy_if_due() -> None:
    """Call `import_numpy` once the missed savings add up to the cost of the import."""
    if _missed_s >= IMPORT_S:
        import_numpy()


def import_numpy() -> None:
    """Import NumPy, and wait for it.

    Call this only in the program's thread, or while the program waits.  Code that runs meanwhile
    can find half a module in `sys.modules`, and its own import of a part of NumPy can fail.
    """
    global _thread
    if _thread is not None or is_numpy_loaded():
        return
    # No signal handler runs in another thread.  After Ctrl-C, the import could not be repeated.
    thread = threading.Thread(target=lambda: np.ndarray, name="distlog-import", daemon=False)
    # Another reader may replace this with its own thread.
    _thread = thread
    try:
        thread.start()
    except RuntimeError:
        # An exiting interpreter starts no thread.
        return
    thread.join(IMPORT_TIMEOUT_S)


def _is_importing() -> bool:
    return _thread is not None and _thread.is_alive()
