"""Ends a hang of librdkafka between AddOffsetsToTxn and TxnOffsetCommit.

After it has lost its brokers, librdkafka may wait for a connection to the group's coordinator that
it never opens.  It tries again only when the state of some connection changes
(https://github.com/confluentinc/librdkafka/issues/5511).  So if no TxnOffsetCommit follows the
first AddOffsetsToTxn of a connection, the node closes that connection.
"""

import asyncio

from distlog.server.kafka.handling.caller import Caller

OFFSETS_WAIT_S = 2.0


class OffsetWaits:
    """The transactional ids whose TxnOffsetCommit is due.

    Each connection begins at most one wait.
    """

    def __init__(self) -> None:
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def begin(self, caller: Caller, transactional_id: str) -> None:
        """Note an AddOffsetsToTxn that has succeeded."""
        is_first = not caller.has_added_offsets
        caller.has_added_offsets = True
        if is_first and caller.is_librdkafka:
            self.end(transactional_id)
            self._timers[transactional_id] = asyncio.get_running_loop().call_later(
                OFFSETS_WAIT_S, self._expire, caller, transactional_id
            )

    def end(self, transactional_id: str) -> None:
        """Cancel the wait, because the producer has sent TxnOffsetCommit or EndTxn."""
        if timer := self._timers.pop(transactional_id, None):
            timer.cancel()

    def _expire(self, caller: Caller, transactional_id: str) -> None:
        del self._timers[transactional_id]
        caller.end_connection()
