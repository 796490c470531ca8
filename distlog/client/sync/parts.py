"""What a `SyncClient` has in each process, and how that ends if the program does not close it."""

from __future__ import annotations

from weakref import finalize

from distlog.client.callback_thread import CallbackThread
from distlog.client.client import Client
from distlog.client.forks import FORKS
from distlog.client.loop_thread import LoopThread, Work
from distlog.client.sync.child_exit import close_with_child, is_ending_by_error


class Parts:
    """The async client and its threads."""

    def __init__(self, owner: object, client: Client) -> None:
        self.pid = FORKS.pid()
        self.client = client
        # The program cannot block the event loop of this client.
        client.needs_group_thread = False
        self.callbacks = CallbackThread()
        self.thread = LoopThread(self.callbacks)

        def close() -> Work[None]:
            return client._abort() if is_ending_by_error() else client.close()

        # Closes the client even if the program forgets to: at exit, or when the owner is
        # garbage-collected.  So `close` must not refer to the owner.
        self.close = finalize(owner, self.thread.end, close)
        close_with_child(owner, self.close)
