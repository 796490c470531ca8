"""Only the variables that the manual lists change a node."""

import asyncio
from pathlib import Path

from distlog.node.config.variables import is_hidden, is_listed
from tests.support.console import Api
from tests.system.conftest import MakeCluster

# Variables of other programs.  Each but the last two would stop a node whose libraries see it.
FOREIGN = {
    "WEB_CONCURRENCY": "",
    "GRPC_PYTHON_DEFAULT_TIMEOUT_SECONDS": "",
    "GRPC_POLL_STRATEGY": "other",
    "NUMPY_MADVISE_HUGEPAGE": "",
    "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "cpp",
    "OTEL_PROPAGATORS": "b3",
    "PROMETHEUS_MULTIPROC_DIR": "/nowhere",
}
# Records the variables that installed packages look up.
RECORDER = """
import os, sys

def look_up(environ, name, original=type(os.environ).__getitem__):
    frame = sys._getframe(1)
    while frame.f_globals["__name__"] in ("os", "_collections_abc", "collections.abc"):
        frame = frame.f_back
    package = frame.f_globals["__name__"].partition(".")[0]
    if package != "distlog" and package not in sys.stdlib_module_names:
        with open(os.path.join(os.path.dirname(__file__), "names"), "a") as file:
            print(name, file=file)
    return original(environ, name)

type(os.environ).__getitem__ = look_up
"""


def test_libraries_see_only_listed_variables(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(RECORDER)
    cluster = make_cluster(["n1"])
    cluster.serve_console()
    cluster.serve_kafka()
    node = cluster["n1"]
    node.arguments += ["--http-listen", node.http_address]
    node.variables = {"PYTHONPATH": str(tmp_path), "OTEL_TRACES_EXPORTER": "console"}
    node.prefix = ("env", *(f"{name}={value}" for name, value in FOREIGN.items()))
    cluster.start()
    asyncio.run(cluster.leader())
    Api(node.console_url).call("POST", "topics/default/records", data=b"x")
    assert "traces are exported" in node.says()
    assert f"names={','.join(sorted(FOREIGN.keys() - {'WEB_CONCURRENCY'}))}\n" in node.says()
    names = set((tmp_path / "names").read_text().split())
    assert "NUMPY_MADVISE_HUGEPAGE" in names
    assert {name for name in names if not (is_listed(name) or is_hidden(name))} == set()
