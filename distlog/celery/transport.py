"""kombu's entry point: connects to the bridge, and waits for its deliveries."""

import contextlib
import itertools
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import kombu
from amqp.exceptions import RecoverableConnectionError
from celery.signals import after_task_publish, before_task_publish, task_received, worker_init
from kombu.asynchronous import Hub
from kombu.transport import base

from distlog.base.version import __version__
from distlog.celery.channel import Channel
from distlog.celery.deadlines import begin_send, end_send
from distlog.celery.ignored import warn_of_settings
from distlog.celery.launcher import needs_process, note_worker, start_bridge
from distlog.celery.link import Link, end_before_restart
from distlog.celery.outages import watch_request
from distlog.celery.protocol import Doubt
from distlog.celery.settings import DEFAULT_HOST, DEFAULT_PORT, has_default_waits, settings_of
from distlog.celery.starts import guard_start

worker_init.connect(note_worker)
worker_init.connect(end_before_restart)
task_received.connect(watch_request)
task_received.connect(guard_start)
before_task_publish.connect(begin_send)
after_task_publish.connect(end_send)


class Transport(base.Transport):  # type: ignore[misc]
    """The transport for `distlog://`.  kombu defines its methods."""

    driver_type = "distlog"
    driver_name = "distlog"
    default_port = DEFAULT_PORT
    default_connection_params = {"hostname": DEFAULT_HOST, "port": DEFAULT_PORT}
    recoverable_connection_errors = (RecoverableConnectionError,)
    implements = base.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: kombu.Connection, **options: Any) -> None:
        super().__init__(client, **options)
        settings, _ = settings_of(client)
        if needs_process():
            start_bridge(settings)

    def driver_version(self) -> str:
        return __version__

    def establish_connection(self) -> Connection:
        return Connection(self.client)

    def verify_connection(self, connection: Connection) -> bool:
        return connection.is_usable

    def qos_semantics_matches_spec(self, connection: Connection) -> bool:
        # As with RabbitMQ, Celery then takes fewer tasks while those of a lost connection run.
        return False

    def create_channel(self, connection: Connection) -> Channel:
        channel = Channel(connection)
        connection.channels.append(channel)
        return channel

    def drain_events(self, connection: Connection, timeout: float | None = None, **_: Any) -> None:
        connection.drain_events(timeout)

    def register_with_event_loop(self, connection: Connection, loop: Hub) -> None:
        connection.join_loop(loop)

    def unregister_from_event_loop(self, connection: Connection, loop: Hub) -> None:
        connection.leave_loop()

    def close_connection(self, connection: Connection) -> None:
        connection.close()


class Connection:
    """The channels that share one link."""

    def __init__(self, client: kombu.Connection) -> None:
        # kombu finds its own connection under this name.
        self.client = client
        self.channels: list[Channel] = []
        # Numbers the channels and the consumers.
        self.ids: Iterator[int] = itertools.count(1)
        self._hub: Hub | None = None
        warn_of_settings(client)
        self._link = self._connect()
        # Whether the consumers have got the error that has ended the connection.
        self._has_raised = False
        self._is_closed = False

    def _connect(self) -> Link:
        settings, opening = settings_of(self.client)
        link = Link(settings, limits_sends=partial(has_default_waits, self.client))
        try:
            link.call(opening)
        except BaseException:
            link.close()
            raise
        return link

    @property
    def link(self) -> Link:
        """This process's link.  A forked child gets a new one, so inherited producers work."""
        if self._link.is_inherited:
            self._link.close()
            self._hub = None
            for channel in self.channels:
                channel.forget()
            self._link = self._connect()
        return self._link

    @property
    def is_inherited(self) -> bool:
        return self._link.is_inherited

    @property
    def is_usable(self) -> bool:
        """False makes kombu replace the connection in silence, and without its consumers."""
        if self._link.is_inherited or (self._link.is_open and self._link.problem is None):
            return True
        return not self._has_raised and any(each.consumers for each in self.channels)

    def drain_events(self, timeout: float | None = None) -> None:
        """Give one message to its consumer.  Raises TimeoutError."""
        began_s = time.monotonic()
        try:
            while not self._deliver_one():
                left_s = None if timeout is None else max(0.0, began_s + timeout - time.monotonic())
                if not self.link.receive(left_s):
                    raise TimeoutError("timed out")
        except RecoverableConnectionError:
            self._has_raised = True
            raise
        if self._hub is not None:
            # The socket no longer signals the deliveries that were read with this one.
            self._hub.call_soon(self._deliver_all)

    def join_loop(self, hub: Hub) -> None:
        hub.add_reader(self.link.descriptor, self._on_readable)
        self._hub = hub

    def _on_readable(self) -> None:
        self.link.receive(0)
        self._deliver_all()

    def _deliver_all(self) -> None:
        while self._deliver_one():
            pass

    def _deliver_one(self) -> bool:
        # The bridge itself gives back the deliveries of a cancelled consumer.
        while (delivery := self.link.pop_delivery()) is not None:
            if isinstance(delivery, Doubt):
                for channel in list(self.channels):
                    channel.confirm_locks()
            elif any(channel.deliver(delivery) for channel in list(self.channels)):
                return True
        return False

    def leave_loop(self) -> None:
        # A child shares its parent's epoll set, and must not change it.
        is_own = not self._link.is_inherited
        if is_own and self._hub is not None and self._link.descriptor in self._hub.readers:
            self._hub.remove(self._link.descriptor)
        self._hub = None

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self.leave_loop()
        try:
            for channel in list(self.channels):
                with contextlib.suppress(RecoverableConnectionError):
                    channel.close()
        finally:
            self._link.release()
