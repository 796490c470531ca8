"""What the workers of this folder share.  Like them, it uses only the public API.

A worker copies ten inputs, and the result of input 5 fails.  If an error ends the worker, a
supervisor starts it again, up to three times in all.  Each worker states one of these outcomes:

    kept         every input has its result
    goes on      the worker has parked the input once, without a restart
    stops        nothing is lost, but the worker needs a restart, or does not get past the input
    parks twice  the worker has parked the input at each attempt
    LOST         an input has no result
    untouched    an unrelated failure has not disturbed the consumer; or it `repeats`, or `ends`

Each version must keep these outcomes: see "Users' programs" in docs/change/contributing.md.
"""

import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from distlog import Client
from tests.support.doomed_producers import doomed_producer, doomed_sync_producer

INPUTS = [b"%d" % number for number in range(10)]
FAILING = b"5"
# The producers' timeout in the outage.
DELIVERY_TIMEOUT_S = 4
WAIT_MAX_S = 90


class Fault(Enum):
    REFUSED_ONCE = auto()
    ALWAYS_REFUSED = auto()
    OUTAGE = auto()
    # The program is no worker.  It gets a node and a directory, and returns its outcome.
    OWN = auto()


@dataclass(frozen=True)
class Program:
    function: Callable
    fault: Fault
    # More than one only if a race decides.
    outcomes: tuple[str, ...]


def program(fault, *outcomes):
    return lambda function: Program(function, fault, outcomes)


class Outage:
    """The one outage that all workers share."""

    def __init__(self):
        self.has_begun = threading.Event()
        self.is_over = threading.Event()


class Run:
    """The surroundings of one worker.

    `log` is its client.  `out` writes the results, and `bad` writes to a deleted topic.
    """

    def __init__(self, name, address, fault, outage):
        self.name = name
        self.address = address
        self.source = f"{name}.in"
        self.target = f"{name}.out"
        self.fault = fault
        self._outage = outage
        self.log = None
        self.out = None
        self.bad = None
        self.has_met_fault = False
        self.waits_for_node = False
        self.is_done = False
        self.start_count = 0
        self.parked = []
        self.seen = Counter()

    def pick(self, record):
        """Return the producer for an input.  At input 5 that is `bad`, or the outage begins."""
        self.seen[record.value] += 1
        is_over = self.has_met_fault and self.fault is not Fault.ALWAYS_REFUSED
        if record.value != FAILING or is_over:
            return self.out
        self.has_met_fault = True
        if self.fault is not Fault.OUTAGE:
            return self.bad
        self._outage.has_begun.wait(WAIT_MAX_S)
        return self.out

    def wait_for_node(self):
        self.waits_for_node = True
        self._outage.is_over.wait(WAIT_MAX_S)

    def producer(self, **options):
        is_ahead = self.fault is Fault.OUTAGE and not self._outage.is_over.is_set()
        timeout_s = DELIVERY_TIMEOUT_S if is_ahead else WAIT_MAX_S
        return self.log.producer(self.target, delivery_timeout_s=timeout_s, **options)

    def doomed(self, **options):
        """Return a producer whose topic is deleted; for an async worker, its coroutine."""
        open_doomed = doomed_producer if isinstance(self.log, Client) else doomed_sync_producer
        return open_doomed(self.log, f"{self.name}.missing", **options)

    def group(self):
        return self.log.consume(self.source, group=self.name, end="latest")

    def queue(self, **options):
        options |= {"until_empty": True, "dead_letters": None, "retry_delay_s": 0.1}
        return self.log.queue(self.source, group=self.name, **options)

    def park(self, *records):
        self.parked += [each.value for each in records]

    def send(self, record):
        return self.pick(record).produce(record.value)

    def forward(self, record):
        return self.send(record).result()

    async def aforward(self, record):
        return await (await self.send(record))

    def flush(self):
        self.out.flush()
        self.bad.flush()

    async def aflush(self):
        await self.out.flush()
        await self.bad.flush()


def takes(records):
    while not records.has_ended:
        yield records.take(4, timeout_s=0.5)


async def atakes(records):
    while not records.has_ended:
        if batch := await records.take(4, timeout_s=0.5):
            yield batch
