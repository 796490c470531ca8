"""Copies of the errors that the client stores.

Raising an error adds the program's frames to its traceback.  If the client kept that very error, it
would keep the variables of those frames, and a consumer among them would never leave its group.

Programs compare errors by identity, as in `error is producer.failure`.  So a stored error has only
one copy at a time, which lives as long as the program refers to it.
"""

import copy
from typing import Any
from weakref import WeakKeyDictionary, ref

from distlog import errors

_copies: WeakKeyDictionary[BaseException, ref[Any]] = WeakKeyDictionary()


def copy_of[Error: BaseException](error: Error) -> Error:
    """Return the error to show in place of a stored one, with the very same `__cause__`.

    An exception of the program is returned itself, even if its class extends `DistlogError`.
    """
    if type(error).__module__ != errors.__name__:
        return error
    reference = _copies.get(error)
    copied: Error | None = None if reference is None else reference()
    if copied is not None:
        return copied
    copied = copy.copy(error)
    copied.__cause__ = error.__cause__
    copied.__context__ = error.__context__
    copied.__suppress_context__ = error.__suppress_context__
    if hasattr(error, "__notes__"):
        copied.__notes__ = list(error.__notes__)
    copied.__traceback__ = error.__traceback__
    _copies[error] = ref(copied)
    return copied


def drop_frames(error: errors.DistlogError) -> None:
    """Prepare a producer's error for storing.

    The producer's own frames lead to futures and tasks, and so to the copies that these raise.
    """
    error.__traceback__ = None
    error.__context__ = None
