"""Wraps the methods of real objects, so that a test can count, hold, refuse or answer calls."""

import asyncio
import inspect
from collections import ChainMap
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any


class Intercepted:
    """One method.  Its calls pass through until the test says otherwise."""

    def __init__(self, method: Callable[..., Any], notify: Callable[[], None]) -> None:
        """Wrap `method`.  Call `notify` when a call begins, and when an async call ends."""
        self.method = method
        self._notify = notify
        # The positional and keyword arguments of each call.
        self.arguments: list[tuple[tuple[Any, ...], dict[str, Any]]] = []
        # The result of each call that returned.
        self.results: list[Any] = []
        # Runs instead of the method, with the same arguments.  It may call `method`.
        self.instead: Callable[..., Any] | None = None
        # Asynchronous calls wait for this event; None: they do not wait.
        self._resumed: asyncio.Event | None = None

    @property
    def count(self) -> int:
        return len(self.arguments)

    def answer(self, result: Any = None) -> None:
        """Return `result` from every call, without running the method."""
        self.instead = lambda *_args, **_kwargs: result

    def refuse(self, error: Exception, *, once: bool = False) -> None:
        """Raise `error` from every call, or only from the next one."""
        before = self.instead

        def refuse(*_args: Any, **_kwargs: Any) -> None:
            if once:
                self.instead = before
            raise error

        self.instead = refuse

    def before_next(self, action: Callable[[], object]) -> None:
        """Run `action` when the next call begins."""

        def run(*args: Any, **kwargs: Any) -> Any:
            self.instead = None
            action()
            return self.method(*args, **kwargs)

        self.instead = run

    def hold(self) -> None:
        """Make calls wait until `restore`."""
        assert inspect.iscoroutinefunction(self.method), "only an asynchronous call can wait"
        self._resumed = asyncio.Event()

    def restore(self) -> None:
        """Let held and later calls pass through."""
        if self._resumed is not None:
            self._resumed.set()
        self.instead = self._resumed = None

    def call(self, *args: Any, **kwargs: Any) -> Any:
        self.arguments.append((args, kwargs))
        self._notify()
        self.results.append((self.instead or self.method)(*args, **kwargs))
        return self.results[-1]

    async def call_async(self, *args: Any, **kwargs: Any) -> Any:
        self.arguments.append((args, kwargs))
        self._notify()
        try:
            if self._resumed is not None:
                await self._resumed.wait()
            result = (self.instead or self.method)(*args, **kwargs)
            self.results.append(await result if inspect.iscoroutine(result) else result)
            return self.results[-1]
        finally:
            self._notify()


def intercept(target: object, prefix: str, notify: Callable[[], None]) -> dict[str, Intercepted]:
    """Wrap every public method of `target` in place.  Return the wrappers by `prefix` and name."""
    found = {}
    attributes = ChainMap(vars(target), *map(vars, type(target).__mro__))
    for name, function in dict(attributes).items():
        if isinstance(function, FunctionType | MethodType) and not name.startswith("_"):
            wrapper = found[prefix + name] = Intercepted(getattr(target, name), notify)
            is_async = function.__code__.co_flags & inspect.CO_COROUTINE
            setattr(target, name, wrapper.call_async if is_async else wrapper.call)
    return found


class Overlay:
    """Shows the attributes of an object, except those that are assigned to the overlay."""

    def __init__(self, target: object, **attributes: Any) -> None:
        vars(self).update(attributes, _target=target)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)
