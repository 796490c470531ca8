"""The programs that test_forks.py runs, each as the first user of gRPC in its process.

python -m tests.unit.client.process.forked PROGRAM TOPIC
"""

import asyncio
import gc
import multiprocessing
import os
import signal
import socket
import sys
import threading
import weakref
from collections import Counter
from contextlib import suppress

import grpc

import distlog
from distlog import Client, SyncClient
from distlog.client.process.forks import FORKS
from distlog.errors import ClientForked, ConfigurationInvalid, Unreachable

CHILD_TIMEOUT_S = 60


def in_child(action, fork=os.fork):
    """Run a function in a child, which then ends as an ordinary Python program does."""
    if pid := fork():
        assert os.waitpid(pid, 0)[1] == 0
        return
    signal.alarm(CHILD_TIMEOUT_S)
    action()
    gc.collect()
    sys.exit()


def fork_unnoticed():
    """Fork as uWSGI does, whose children learn of the fork only by their process id."""
    getpid = os.getpid
    parent = getpid()
    os.getpid = lambda: parent
    try:
        return os.fork()
    finally:
        os.getpid = getpid


def refuse(*actions):
    for action in actions:
        with suppress(ClientForked):
            action()
            raise AssertionError(f"{action} works in a child")


def values_in(log, topic):
    return Counter(record.value for record in log.consume(topic, end="latest"))


def children_write(topic):
    retries = []
    log = SyncClient(on_retry=retries.append)
    log.create_topic(topic, partition_count=2, shards="all")
    written = Counter()
    is_over = threading.Event()

    def keep_writing():
        while not is_over.is_set():
            log.produce(topic, b"parent")
            written[b"parent"] += 1

    def write():
        for partition in range(2):
            log.produce(topic, b"child", partition=partition)
        SyncClient().producer(topic, linger_s=600).produce(b"child")

    def write_with_grandchild():
        write()
        in_child(write)
        write()

    write()
    retries.clear()
    writer = threading.Thread(target=keep_writing)
    writer.start()
    in_child(write, fork_unnoticed)
    in_child(write_with_grandchild)
    is_over.set()
    writer.join()
    assert values_in(log, topic) == written + Counter({b"child": 15})
    assert not retries


def parent_keeps_its_objects(topic):
    log = SyncClient()
    log.create_topic(topic)
    producer = log.producer(topic, linger_s=600)
    producer.produce_batch([b"a"] * 3).result()
    readers = log.consume(topic), log.consume(topic, group=topic, commit_interval_s=600)
    for reader in readers * 2:
        next(reader)
    jobs = log.queue(topic, group=f"{topic}-jobs")
    job = next(jobs)
    transaction = log.transaction().__enter__()
    transaction.produce(topic, b"never")
    embedded = distlog.open(os.environ["LOG_DIRECTORY"], durability="os")
    embedded.produce(b"a")
    table = log.table(topic)
    with log.table(topic) as closed_table:
        pass
    producer.produce(b"held")

    def use():
        refuse(table.snapshot, lambda: b"k" in table, lambda: table.get(b"k"), lambda: len(table))
        assert b"k" not in closed_table
        refuse(*(each.__next__ for each in (*readers, jobs)), readers[1].commit, job.accept)
        refuse(producer.flush, lambda: producer.produce(b"never"), lambda: embedded.produce(b"b"))
        refuse(lambda: transaction.__exit__(None, None, None))
        log.close()
        refuse(table.snapshot)

    in_child(use)
    in_child(lambda: refuse(table.snapshot), fork_unnoticed)
    in_child(lambda: refuse(lambda: producer.produce(b"never")), fork_unnoticed)
    group = log.describe_group(topic)
    assert (len(group.members), group.partitions[0].offset or 0) == (1, 0)
    assert values_in(log, topic) == {b"a": 3}
    producer.close()
    job.accept().wait()
    assert values_in(log, topic) == {b"a": 3, b"held": 1}
    assert embedded.produce(b"b") == 1


def async_clients(topic):
    async def write(client):
        async with client:
            await client.create_topic(topic, exist_ok=True)
            await client.produce(topic, b"a")

    used = Client()
    unused = Client()
    asyncio.run(write(used))
    in_child(lambda: refuse(lambda: asyncio.run(write(used))))
    in_child(lambda: asyncio.run(write(unused)))


def other_library_has_used_grpcio(topic):
    channel = grpc.insecure_channel(os.environ["DISTLOG_SERVER"].partition(",")[0])
    channel.unary_unary("/grpc.health.v1.Health/Check")(b"")

    def write():
        SyncClient().create_topic(topic)
        assert "h2" in sys.modules
        os._exit(0)

    in_child(write)


def token_function_runs_at_fork(topic):
    parent = os.getpid()
    is_asked = threading.Event()

    def token():
        if os.getpid() == parent:
            is_asked.set()
            threading.Event().wait()
        os._exit(0)

    def ask():
        log.describe_topic(topic)
        raise AssertionError("the child has not asked for a token")

    log = SyncClient(token=token, insecure_passwords=True)
    threading.Thread(target=ask, daemon=True).start()
    is_asked.wait()
    in_child(ask)
    os._exit(0)


def child_of_multiprocessing_flushes(topic):
    log = SyncClient()
    log.create_topic(topic)

    def write():
        log.producer(topic, linger_s=600).produce(b"a")

    def end_as_python_3_13():
        write()
        threading._shutdown()
        multiprocessing.util._exit_function()
        os._exit(0)

    for target in write, end_as_python_3_13:
        child = multiprocessing.get_context("fork").Process(target=target)
        child.start()
        child.join()
    assert values_in(log, topic) == {b"a": 2}


def children_of_billiard_flush(topic):
    import billiard.pool

    log = SyncClient()
    log.create_topic(topic)

    def write(*_):
        log.producer(topic, linger_s=600).produce(b"a")

    child = billiard.Process(target=write)
    child.start()
    child.join()
    assert values_in(log, topic) == {b"a": 1}

    # The first child is replaced after its two tasks, and the second one ends with the pool.
    pool = billiard.pool.Pool(1, initializer=write, on_process_exit=write, maxtasksperchild=2)
    assert len({pool.apply(os.getpid) for _ in range(3)}) == 2
    pool.close()
    pool.join()
    assert values_in(log, topic) == {b"a": 5}


def child_frees_no_ended_call(topic):
    # The failed calls must still be garbage at the fork.
    gc.set_threshold(1 << 30)
    held = []
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        with SyncClient(f"127.0.0.1:{refusing.getsockname()[1]}", timeout_s=0.3) as dead:
            try:
                dead.servers()
            except Unreachable as error:
                held.append(error)
    with SyncClient() as log:
        log.create_topic(topic)
        log.produce(topic, b"a")
        held.append(log.consume(topic))
        next(held[-1])
        held += objects_of(grpc.aio.Channel) + objects_of(grpc.aio.UnaryStreamCall)
    for thread in threading.enumerate():
        if thread.name == "distlog client":
            thread.join()
    watched = weakref.WeakSet(objects_of(grpc.aio.Call) + objects_of(grpc.aio.Channel))
    count = len(watched)
    assert objects_of(grpc.aio.UnaryUnaryCall)

    def drop():
        assert gc.isenabled()
        held.clear()
        gc.collect()
        assert len(watched) == count

    in_child(drop)
    assert gc.isenabled()
    held.clear()
    gc.collect()
    assert len(watched) < count


def objects_of(kind):
    return [each for each in gc.get_objects() if kind in type(each).__mro__]


def fork_during_import_of_h2(topic):
    log = SyncClient()
    log.create_topic(topic)
    is_importing = threading.Event()
    is_forking = threading.Event()

    def pause(event, arguments):
        if event == "import" and arguments[0] == "h2":
            is_importing.set()
            is_forking.wait()

    def write_and_fork():
        sys.addaudithook(pause)
        os.register_at_fork(before=is_forking.set)
        writer = threading.Thread(target=log.produce, args=(topic, b"a"))
        writer.start()
        is_importing.wait()
        in_child(lambda: log.produce(topic, b"a"))
        writer.join()

    in_child(write_and_fork)
    assert values_in(log, topic) == {b"a": 2}


def forks_wait_for_late_imports(topic):
    import opentelemetry.trace  # noqa: F401

    locked = {}

    def note(event, arguments):
        if event == "import" and arguments[0].startswith(("distlog.", "pandas")):
            locked[arguments[0]] = FORKS.lock._is_owned()

    sys.addaudithook(note)
    for variable in "DISTLOG_PASSWORD_FILE", "DISTLOG_TLS_CA":
        os.environ[variable] = "missing"
        with suppress(ConfigurationInvalid):
            SyncClient()
        del os.environ[variable]
    with SyncClient() as log:
        log.create_topic(topic)
        log.produce(topic, b"a")
        log.write_frame(topic, log.scan(topic))
        log.register_schema(f"{topic}-value", '"int"')
        log.encoder(f"{topic}-value")
    assert set(locked.values()) == {True}, locked


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2])
