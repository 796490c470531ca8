"""Programs with Celery's bridge at a simulated cluster.  They speak the bridge's protocol."""

import asyncio
import contextlib
import itertools
from types import SimpleNamespace

from distlog.celery import protocol
from distlog.celery.bridge.brokers import Brokers
from distlog.celery.bridge.session import Session
from distlog.celery.protocol import Action, BrokerSettings, ClientSettings, Failure, frame
from tests.support.simulated_client import client_of

SETTINGS = BrokerSettings("app", 3, 30.0, None, ())
BUDGET_ID = 0


class Refused(Exception):
    pass


class Program:
    """A bridge, whose network a test can cut."""

    def __init__(self, cluster):
        self.is_offline = False
        self.client = client_of(cluster, lambda: self.is_offline, timeout_s=15)
        self._brokers = Brokers(ClientSettings((), 15, None, "", "", None, False))
        self._brokers._client = self.client
        self._connections = []

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        self._brokers.is_ending = True
        for each in self._connections:
            each.close()
        await asyncio.gather(*(each.serving for each in self._connections))
        await self._brokers.close()

    async def connect(self, *queues, settings=SETTINGS, connect_timeout_s=None):
        connection = Connection(self._brokers)
        self._connections.append(connection)
        await connection.call(protocol.Open(settings, connect_timeout_s, None))
        for queue in queues:
            await connection.declare(queue)
        return connection

    async def worker(self, *queues, prefetch_count, **options):
        connection = await self.connect(*queues, **options)
        for consumer_id, queue in enumerate(queues, 1):
            await connection.call(protocol.Consume(consumer_id, queue, BUDGET_ID, prefetch_count))
        return connection


class Socket:
    """Stands for a StreamWriter, and passes each message to a function."""

    transport = SimpleNamespace(get_write_buffer_size=lambda: 0)

    def __init__(self, receive):
        self._receive = receive

    def write(self, data):
        buffer = bytearray(data)
        while (message := protocol.pop_frame(buffer)) is not None:
            self._receive(message)

    def is_closing(self):
        return False

    async def drain(self):
        pass


class Connection:
    """Celery's end of a link."""

    def __init__(self, brokers):
        self.deliveries = asyncio.Queue()
        self.doubt_count = 0
        # Why the bridge has ended the connection.
        self.problem = None
        self._numbers = itertools.count(1)
        self._replies = {}
        self._requests = asyncio.StreamReader()
        session = Session(brokers, Socket(self._pushed))
        self.serving = asyncio.create_task(session.run(self._requests, Socket(self._replied)))

    def _pushed(self, data):
        match message := protocol.DELIVERIES.decode(data):
            case protocol.Delivery():
                self.deliveries.put_nowait(message)
            case protocol.Doubt():
                self.doubt_count += 1
            case Failure():
                self.problem = message.text

    def _replied(self, data):
        number, reply = protocol.REPLIES.decode(data)
        if number != protocol.NO_REPLY:
            self._replies.pop(number).set_result(reply)

    async def call(self, request):
        number = next(self._numbers)
        answer = self._replies[number] = asyncio.get_running_loop().create_future()
        self._requests.feed_data(frame((number, request)))
        if isinstance(reply := await answer, Failure):
            raise Refused(reply.text)
        return reply

    def notify(self, request):
        self._requests.feed_data(frame((protocol.NO_REPLY, request)))

    def close(self):
        self._requests.feed_eof()

    async def declare(self, queue):
        return await self.call(protocol.DeclareQueue(queue, False, False, None))

    async def send(self, queue, *names, exchange="", **fields):
        for name in names:
            value = name.encode()
            await self.call(
                protocol.Publish(exchange, queue, value, name[:20], None, [], False, **fields)
            )

    async def next(self, timeout_s=10):
        """Return the next delivery; None after the timeout."""
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(self.deliveries.get(), timeout_s)
        return None

    def settle(self, delivery, action=Action.ACCEPT):
        self.notify(protocol.Settle(delivery.consumer_id, delivery.tag, action, ""))

    async def work(self, count, task_s=0.0):
        """Run tasks one after the other, and return their names."""
        names = []
        for _ in range(count):
            delivery = await self.next()
            names.append(delivery.value.decode())
            await asyncio.sleep(task_s)
            self.settle(delivery, Action.ACCEPT_LATE)
        return names
