"""Programs that are forked, frozen or stopped, or that begin while a node is down."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import distlog
from distlog import SyncClient
from distlog.errors import DistlogError
from tests.compat.programs.surroundings import WAIT_MAX_S, Fault, program

expect = partial(program, Fault.OWN)
SCRIPTS = Path(__file__).parent / "scripts"


@contextmanager
def started(node, directory, *arguments, **options):
    variables = {**os.environ, "DISTLOG_SERVER": node.address}
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, cwd=directory, env=variables, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def count_in(node, topic):
    with SyncClient(node.address) as log:
        return len(list(log.consume(topic, end="latest")))


@expect("exit code 0, 100 lines")
def forked_child_leaves_its_file_to_python(node, directory):
    with started(node, directory, SCRIPTS / "report.py") as process:
        code = process.wait(WAIT_MAX_S)
    lines = (directory / "report.txt").read_text().splitlines()
    return f"exit code {code}, {len(lines)} lines"


@expect("4 records")
def frozen_function_keeps_its_producer(node, directory):
    with started(node, directory, SCRIPTS / "function.py") as process:
        os.waitpid(process.pid, os.WUNTRACED)
        node.kill(*node.names)
        # The freeze lasts until this call has waited for as long as the function's producer would.
        with SyncClient(node.address, timeout_s=5) as log, suppress(DistlogError):
            log.list_topics()
        node.restart(*node.names)
        process.send_signal(signal.SIGCONT)
        process.wait(WAIT_MAX_S)
    return f"{count_in(node, 'calls')} records"


@expect("20 records")
def uvicorn_closes_its_client_at_shutdown(node, directory):
    with SyncClient(node.address) as log:
        log.create_topic("visits")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor = listener.fileno()
        arguments = "-m", "uvicorn", "web:app", f"--app-dir={SCRIPTS}", f"--fd={descriptor}"
        with started(node, directory, *arguments, pass_fds=[descriptor]) as process:
            with closing(HTTPConnection(*listener.getsockname(), timeout=WAIT_MAX_S)) as browser:
                for _ in range(20):
                    browser.request("GET", "/")
                    browser.getresponse().read()
            process.terminate()
            process.wait(WAIT_MAX_S)
    return f"{count_in(node, 'visits')} records"


@expect("the error names prefer")
def reader_prefers_a_node_while_the_given_one_is_down(node, _directory):
    with SyncClient(node.address) as log:
        log.create_topic("teas")
        log.produce("teas", b"tea")
    with socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        with SyncClient(f"127.0.0.1:{down.getsockname()[1]}", timeout_s=1) as log:
            try:
                return f"reads {log.read('teas', 0, prefer=node.address).value}"
            except DistlogError as error:
                return "the error names prefer" if "prefer=" in str(error) else str(error)


@expect("exit code 0")
def tests_fake_their_files(node, directory):
    copy = shutil.copy(SCRIPTS / "faked_files.py", directory)
    with started(node, directory, "-m", "pytest", "-q", copy) as process:
        return f"exit code {process.wait(WAIT_MAX_S)}"


def ending(name, *outcomes):
    """Return a program of scripts/endings.py.

    Its outcome is its group's lag, or else its output, or else its records.
    """

    @expect(*outcomes)
    def run(node, directory):
        with SyncClient(node.address) as log:
            log.create_topic(name)
        script = SCRIPTS / "endings.py"
        with started(node, directory, script, name, stdout=subprocess.PIPE, text=True) as process:
            output, _ = process.communicate(timeout=WAIT_MAX_S)
        if (directory / name).exists():
            with distlog.open(directory / name) as log:
                return f"{len(list(log.consume(end='latest')))} records"
        with SyncClient(node.address) as log:
            lags = {group.name: group.lag for group in log.list_groups()}
        if name in lags:
            return f"lag {lags[name]}"
        return output.strip() or f"{count_in(node, name)} records"

    return run


exit_hook_writes = ending("hook_opens_its_own_client", "2 records")
exit_hook_before_client = ending("hook_is_older_than_its_client", "2 records")
exit_hook_after_flush = ending("older_hook_follows_the_last_flush", "1 stored")
exit_hook_after_commit = ending("older_hook_follows_the_last_commit", "lag 1")
exit_hook_after_async_commit = ending("older_hook_follows_the_last_async_commit", "lag 1")
exit_hook_deletes_log = ending("older_hook_deletes_an_embedded_log", "no message")
exit_hook_after_outcomes = ending("older_hook_follows_the_last_outcomes", "confirmed True")
exit_hook_gets_flush_error = ending("older_hook_closes_a_failing_client", "TopicNotFound")
exit_hook_closes = ending("hook_closes_a_failing_client", "TopicNotFound")
exit_hook_after_error = ending("hook_closes_a_failing_client_after_an_exception", "TopicNotFound")
exit_after_collection = ending("collector_finds_a_client_before_the_exit", "1 records")
exit_of_celery_child = ending("coroutine_drops_a_client_in_a_child_of_celery", "2 records")
exit_of_child = ending("coroutine_drops_a_client_in_a_child_of_multiprocessing", "1 records")
exit_under_gevent = ending("gevent_leaves_its_log_open", "1 records")
exit_under_gevent_after_collection = ending("gevent_forgets_its_log", "1 records")
