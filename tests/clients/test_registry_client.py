"""franz-go's client of the schema registry works at a follower.

`make test-with PROGRAM=clients` runs this.
"""

import asyncio
import subprocess

from distlog import SyncClient
from tests.clients.installing import go_registry
from tests.support.process_cluster import NODE_IDS


def test_franz_go_uses_the_registry(make_cluster):
    program = go_registry()
    cluster = make_cluster(NODE_IDS, "--insecure-passwords")
    cluster.serve_console()
    cluster.start()
    url = cluster[asyncio.run(cluster.followers())[0]].console_url
    with SyncClient(cluster.addresses) as client:
        client.set_user("alice", "secret")
    wrong, right = (
        subprocess.run([*program, url, each], capture_output=True, text=True, timeout=90)
        for each in ("wrong", "secret")
    )
    assert wrong.returncode
    assert right.returncode == 0, right.stderr
    assert right.stdout.split() == ["bills-value", "old-value", "shop/money.proto"], right.stderr
