"""A web application whose module uses its client before the server forks."""

import os

from distlog import SyncClient

log = SyncClient()
log.create_topic("visits", exist_ok=True)


def application(request, respond):
    offset = log.produce("visits", request["PATH_INFO"].encode())
    respond("200 OK", [])
    return [b"%d %d" % (offset, os.getpid())]
