"""Runs schema jobs in a child process, with limits of time and memory.

The libraries parse what strangers send, partly in C++, and five bytes of Avro can stand for
millions of elements.  If a job needs too much, the kernel ends the child, and the next job starts
another one.  This module imports little, because the child imports it.
"""

import resource
import signal
import socket
from contextlib import suppress
from typing import Any

import msgspec

from distlog.cluster.schemas.jobs import Job, LocalRunner
from distlog.errors import Overloaded, SchemaInvalid
from distlog.node.child import OnDemandChild, receive, send
from distlog.schemas.source import shortened

# This limit counts CPU time, so that a busy machine refuses no schema.
JOB_TIME_MAX_S = 5.0
MEMORY_SIZE_MAX = 512 << 20
# The limit of real time, for a child that gets no CPU time.
SILENCE_MAX_S = 60
TOO_SLOW = f"it needs more than {JOB_TIME_MAX_S:g} s"
TOO_LARGE = f"it needs more than {MEMORY_SIZE_MAX >> 20} MiB of memory"


class SchemaProcess(OnDemandChild):
    """A `Runner` (cluster/schemas/job_queue.py).

    The first job starts the child, and `release` ends it.
    """

    def __init__(self) -> None:
        super().__init__(__name__, SILENCE_MAX_S)

    def run(self, job: Job) -> Any:
        if self.has_died:
            self.release()
        try:
            child = self.started()
            send(child.connection, msgspec.msgpack.encode(job))
            message = receive(child.connection)
        except OSError as error:
            self.release()
            raise _failure(str(error)) from None
        if message is None:
            self.release()
            status = child.process.returncode
            if status == -signal.SIGPROF:
                raise SchemaInvalid(TOO_SLOW)
            if status in (-signal.SIGSEGV, -signal.SIGABRT, -signal.SIGBUS):
                raise SchemaInvalid("it is too large or too deep for its library")
            # The child was killed because the node stops, or because the machine lacks memory.
            # That says nothing about the job, so the client may repeat the job.
            raise _failure(f"it has ended with status {status}")
        problem, result = msgspec.msgpack.decode(message)
        if problem:
            raise SchemaInvalid(problem)
        return result


def _failure(cause: str) -> Overloaded:
    return Overloaded(
        f"the process for schemas has failed ({cause}), and the number of attempts", 1
    )


def serve(descriptor: int) -> None:
    """Run jobs until the socket closes: the child's main function."""
    for kind, limit in ((resource.RLIMIT_DATA, MEMORY_SIZE_MAX), (resource.RLIMIT_CORE, 0)):
        # The operator may have set a lower limit.
        with suppress(ValueError, OSError):
            resource.setrlimit(kind, (limit, limit))
    # The timer ends the process even within C code, and even if the node has gone.
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])

    def has_half_of_time_left() -> bool:
        left_s, _ = signal.getitimer(signal.ITIMER_PROF)
        return left_s > JOB_TIME_MAX_S / 2

    runner = LocalRunner(has_half_of_time_left)
    jobs = msgspec.msgpack.Decoder(Job)
    with socket.socket(fileno=descriptor) as connection, suppress(ConnectionError):
        connection.setblocking(True)
        while (message := receive(connection)) is not None:
            signal.setitimer(signal.ITIMER_PROF, JOB_TIME_MAX_S)
            try:
                reply = "", runner.run(jobs.decode(message))
            except SchemaInvalid as error:
                reply = error.problem, None
            except MemoryError:
                runner.release()
                reply = TOO_LARGE, None
            except Exception as error:
                reply = shortened(f"its library fails with {type(error).__name__}: {error}"), None
            send(connection, msgspec.msgpack.encode(reply))
