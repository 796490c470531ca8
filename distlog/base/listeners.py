"""A list of callbacks, for a part that announces its changes to parts that are created later."""

from collections.abc import Callable


class Listeners[**P](list[Callable[P, object]]):
    """The callbacks of one event.  Subscribe with `append`.  The list may stay empty."""

    def notify(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call the listeners, in the order in which they subscribed."""
        for listener in self:
            listener(*args, **kwargs)
