"""Programs that end while a producer holds a record.  The argument names one, and its topic."""

import atexit
import os
import sys

TOPIC = sys.argv[1]
# Python runs this hook after all finalizers, because it is older than theirs.
last_hooks = []
atexit.register(lambda: [hook() for hook in last_hooks])


def holding_client():
    from distlog import SyncClient

    log = SyncClient()
    log.producer(TOPIC, linger_s=600).produce(b"last")
    return log


def failing_client():
    from distlog import SyncClient

    log = SyncClient()
    log.create_topic(f"{TOPIC}.deleted")
    log.producer(f"{TOPIC}.deleted", linger_s=600).produce(b"last")
    log.delete_topic(f"{TOPIC}.deleted")
    return log


def close_and_tell(log):
    try:
        log.close()
    except Exception as error:
        print(type(error).__name__)


def cut_off_at_exit():
    """Register a hook after which nothing reaches the node, as if it stopped a tunnel."""
    atexit.register(os._exit, 0)


def forget_in_a_cycle(make):
    import gc

    cycle = [make()]
    cycle.append(cycle)
    del cycle
    gc.collect()


def hook_opens_its_own_client():
    def hook():
        with holding_client():
            pass

    holding_client().close()
    last_hooks.append(hook)


def hook_is_older_than_its_client():
    import distlog

    atexit.register(lambda: log.produce(TOPIC, b"from the hook"))
    log = distlog.SyncClient()
    log.produce(TOPIC, b"first")


def older_hook_follows_the_last_flush():
    import distlog

    stored = []
    atexit.register(lambda: print(f"{len(stored)} stored"))
    log = distlog.SyncClient()
    log.producer(TOPIC, linger_s=600).produce(b"last").add_done_callback(stored.append)
    return log


def older_hook_deletes_an_embedded_log():
    import shutil
    import tempfile

    import distlog

    # Any message becomes the outcome.
    sys.stderr = sys.stdout
    directory = tempfile.mkdtemp(dir=".")
    atexit.register(shutil.rmtree, directory)
    log = distlog.open(directory)
    log.create_topic(TOPIC)
    log.producer(TOPIC).produce(b"last")
    print("no message")
    return log


def older_hook_follows_the_last_commit():
    import distlog

    cut_off_at_exit()
    log = distlog.SyncClient()
    log.produce(TOPIC, b"processed")
    log.produce(TOPIC, b"in flight")
    records = log.consume(TOPIC, group=TOPIC, commit_interval_s=600)
    next(records)
    next(records)
    return records


def older_hook_follows_the_last_async_commit():
    import asyncio

    import distlog

    async def read():
        client = distlog.Client()
        await client.produce(TOPIC, b"processed")
        await client.produce(TOPIC, b"in flight")
        records = client.consume(TOPIC, group=TOPIC, commit_interval_s=600)
        await anext(records)
        await anext(records)
        return client, records

    cut_off_at_exit()
    return asyncio.run(read())


def older_hook_follows_the_last_outcomes():
    import distlog

    atexit.register(lambda: print(f"confirmed {confirmation.is_done}"))
    log = distlog.SyncClient()
    log.produce(TOPIC, b"finished")
    jobs = log.queue(TOPIC, group=TOPIC)
    confirmation = next(iter(jobs)).accept()
    return jobs


def older_hook_closes_a_failing_client():
    import distlog

    atexit.register(lambda: close_and_tell(log))
    log = distlog.SyncClient()
    log.producer(TOPIC, linger_s=600).produce(b"last")
    log.delete_topic(TOPIC)


def hook_closes_a_failing_client():
    log = failing_client()
    last_hooks.append(lambda: close_and_tell(log))


def hook_closes_a_failing_client_after_an_exception():
    atexit.register(close_and_tell, failing_client())
    raise LookupError


def collector_finds_a_client_before_the_exit():
    forget_in_a_cycle(holding_client)


def task(is_in_cycle):
    import asyncio

    async def forget():
        if is_in_cycle:
            forget_in_a_cycle(holding_client)
        else:
            holding_client()

    asyncio.run(forget())


def coroutine_drops_a_client_in_a_child_of_celery():
    import billiard.pool

    pool = billiard.pool.Pool(2, maxtasksperchild=1)
    for is_in_cycle in True, False:
        pool.apply(task, [is_in_cycle])
    pool.close()
    pool.join()


def coroutine_drops_a_client_in_a_child_of_multiprocessing():
    import multiprocessing

    child = multiprocessing.get_context("fork").Process(target=task, args=[True])
    child.start()
    child.join()


def holding_log_under_gevent():
    from gevent import monkey

    monkey.patch_all()
    import distlog

    log = distlog.open(TOPIC)
    log.producer(linger_s=600).produce(b"last")
    return log


def gevent_leaves_its_log_open():
    return holding_log_under_gevent()


def gevent_forgets_its_log():
    forget_in_a_cycle(holding_log_under_gevent)


kept_until_the_exit = globals()[TOPIC]()
