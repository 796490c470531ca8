"""A preloaded gunicorn writes while its workers are replaced, and the leader is killed."""

import http.client
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from distlog import SyncClient, testing

REQUEST_COUNT = 60


def test_each_acknowledged_record_is_stored_once():
    def visit(number):
        if number == REQUEST_COUNT // 3:
            cluster.kill(cluster.leader)
        with closing(http.client.HTTPConnection(*listener.getsockname(), timeout=60)) as web:
            web.request("GET", f"/{number}")
            return tuple(map(int, web.getresponse().read().split()))

    with testing.cluster() as cluster, socket.create_server(("127.0.0.1", 0)) as listener:
        flags = "--preload", "--workers=2", "--max-requests=8", f"--bind=fd://{listener.fileno()}"
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *flags, "tests.system.failover.web_app"],
            env={**os.environ, "DISTLOG_SERVER": cluster.address},
            pass_fds=[listener.fileno()],
        )
        try:
            with ThreadPoolExecutor(3) as threads:
                answers = list(threads.map(visit, range(REQUEST_COUNT)))
        finally:
            server.terminate()
            server.wait()
        with SyncClient(cluster.address) as log:
            stored = {each.offset: each.value for each in log.consume("visits", end="latest")}
    assert stored == {offset: b"/%d" % number for number, (offset, _) in enumerate(answers)}
    assert len(stored) == REQUEST_COUNT
    assert len({pid for _, pid in answers}) > 2
