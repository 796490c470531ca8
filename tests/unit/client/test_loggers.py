"""Programs configure the client's loggers by name, so the names do not follow the files."""

import importlib
import pkgutil

import distlog.client

# The name of each logger below `distlog.client`, with the modules that use it.
LOGGERS = {
    "": ["queue_admin"],
    "callbacks": ["process.callback_thread"],
    "group_member": ["groups.member"],
    "group_session": [
        "groups.commits",
        "groups.fetcher",
        "groups.program",
        "groups.rebalancer",
        "groups.results",
        "groups.session",
    ],
    "partition_reader": ["consuming.partition_reader"],
    "producer": [
        "process.closer",
        "process.child_exit",
        "producing.pipeline",
        "producing.session",
    ],
    "queues": ["queues.calls", "queues.handover", "queues.session", "queues.slots"],
    "routing": ["transport.login", "transport.routing"],
    "single_records": ["producing.single_records"],
    "table": ["tables.follower", "tables.waits"],
    "tls": ["tls"],
    "waiting": ["transport.waiting"],
}


def test_loggers_keep_their_names():
    found = {}
    for module in pkgutil.walk_packages(distlog.client.__path__, "distlog.client."):
        if logger := getattr(importlib.import_module(module.name), "logger", None):
            found[module.name] = logger.name
    assert found == {
        f"distlog.client.{module}": f"distlog.client.{name}".removesuffix(".")
        for name, modules in LOGGERS.items()
        for module in modules
    }
