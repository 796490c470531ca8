"""A record that its caller sends again after a failure, and that is still stored only once.

`Client.produce` forgets a request at its deadline.  A caller with retries of its own, such as
Celery, keeps the request instead, so that its next attempt has the same producer id and sequence.
"""

from typing import Any

from distlog.client.producing.identities import Delivery, IdentityPool
from distlog.client.transport.attempts import Deadline


class RepeatableWrite:
    """The attempts to store one record."""

    def __init__(self) -> None:
        # The last request that has carried the record, and the pool that delivers it.
        self._last: tuple[IdentityPool, Delivery[Any]] | None = None

    @property
    def has_request(self) -> bool:
        """Whether a request has carried the record, or may still carry it."""
        return self._last is not None

    def note(self, identities: IdentityPool, delivery: Delivery[Any]) -> None:
        """Remember the request that carries the record.  No earlier one has taken effect."""
        self._last = identities, delivery

    async def finish(self, deadline: Deadline) -> bool:
        """Complete the last request if it is in doubt, and tell whether the record is stored.

        Raises OutcomeUnknown.
        """
        if self._last is None:
            return False
        identities, delivery = self._last
        return await identities.finish(delivery, deadline)
