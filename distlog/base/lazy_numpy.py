"""NumPy, imported at its first use, for the modules that clients share with nodes.

The import would take a quarter of a short command's time, and a client needs NumPy only for large
Kafka batches.  A node does not wait for it later, because its storage imports NumPy directly.
"""

import os
import sys
import threading
from typing import TYPE_CHECKING

__all__ = ["is_numpy_loaded", "np"]

# A fork waits while the client's thread imports NumPy.  Otherwise the child would inherit half a
# module, and wait forever for the rest.
_importing = threading.RLock()
os.register_at_fork(
    before=_importing.acquire, after_in_parent=_importing.release, after_in_child=_importing.release
)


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
    return "numpy" in sys.modules
