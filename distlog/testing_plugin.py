"""The pytest fixtures of distlog.

pytest finds this module by the entry point `pytest11` of the package.

pytest loads it at every start, also in projects that do not use distlog, so it imports nothing that
is slow.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from distlog.testing import Cluster

Settings = Mapping[str, str | int | float | bool]
# The definitions of `distlog_settings` that the last test saw.
DEFINITIONS = pytest.StashKey[object]()
# Maps the name of a fixture to a function that ends the fixture's nodes.
ENDINGS = pytest.StashKey[dict[str, Callable[[], None]]]()
# The settings with which each cluster was started.
STARTED_WITH = pytest.StashKey[dict[object, Settings]]()
# The fixtures whose start a test's timeout has interrupted.
INTERRUPTED = pytest.StashKey[list[str]]()


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Keep pytest from rewriting the assertions in distlog.

    pytest rewrites all modules of a package that has a plugin, which doubles the time to load the
    client.  It has no public option against this.  If a pytest version lacks the private set used
    here, it is only slower.
    """
    hook = early_config.pluginmanager.rewrite_hook
    getattr(hook, "_must_rewrite", set()).discard("distlog")


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> None:
    """Remember how to end the nodes of a fixture."""
    if fixturedef.argname in ("distlog_node", "distlog_nodes"):
        endings = request.config.stash.setdefault(ENDINGS, {})
        endings[fixturedef.argname] = lambda: fixturedef.finish(request)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """End the nodes if the next test uses another override of `distlog_settings`.

    The fixtures that use the nodes end too.  pytest would keep them all for the session, with the
    settings of the first test.  It has no public way to find the overrides for a test.  If the
    private way used here fails, `_prepared` notices the wrong settings.

    Also forget an interrupted start, whose error pytest would repeat for every later test.
    """
    by_name = getattr(getattr(item, "_fixtureinfo", None), "name2fixturedefs", {})
    definitions = by_name.get("distlog_settings")
    stash = item.config.stash
    endings = stash.get(ENDINGS, {})
    interrupted = stash.get(INTERRUPTED, [])
    while interrupted:
        endings.pop(interrupted.pop())()
    if definitions and definitions != stash.get(DEFINITIONS, None):
        stash[DEFINITIONS] = definitions
        while endings:
            _, end = endings.popitem()
            end()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add the end of each node's log to the report of a failed test."""
    report = (yield).get_result()
    # Without this module there is no cluster, and importing it is slow.
    module = sys.modules.get("distlog.testing.cluster")
    if report.failed and report.when != "teardown" and module is not None:
        values = getattr(item, "funcargs", {}).values()
        for cluster in dict.fromkeys(each for each in values if isinstance(each, module.Cluster)):
            report.sections.append(("distlog nodes", cluster.log_tails()))


@pytest.fixture(scope="session")
def distlog_settings() -> Settings:
    """Return settings for the nodes, with the keys of the configuration file of `distlog serve`.

    Override this fixture to change them.  One more key, "shards", sets the number of shards.
    """
    return {}


@pytest.fixture(scope="session")
def distlog_node(request: pytest.FixtureRequest, distlog_settings: Settings) -> Iterator[Cluster]:
    """Run one node for the whole session.

    Use it in fixtures whose scope is wider than that of `distlog`.
    """
    yield from _running(1, distlog_settings, request)


@pytest.fixture(scope="session")
def distlog_nodes(request: pytest.FixtureRequest, distlog_settings: Settings) -> Iterator[Cluster]:
    """Run three nodes for the whole session.

    Use it in fixtures whose scope is wider than that of `distlog_cluster`.
    """
    yield from _running(3, distlog_settings, request)


@pytest.fixture
def distlog(request: pytest.FixtureRequest, distlog_node: Cluster) -> Cluster:
    """Return a real node with `address`, `kafka_address`, and an empty `topic` for this test."""
    return _prepared(distlog_node, request)


@pytest.fixture
def distlog_cluster(request: pytest.FixtureRequest, distlog_nodes: Cluster) -> Cluster:
    """Return three real nodes to `kill`, `pause`, `isolate`, `split` and `wipe`.

    All of them run, vote and can reach each other when a test begins.
    """
    return _prepared(distlog_nodes, request)


@pytest.fixture
def distlog_broker_url(distlog: Cluster) -> str:
    """Return a `broker_url` for Celery at a real node, with queues that only this test uses."""
    from secrets import token_hex

    import_module("distlog.celery")
    return f"distlog://{distlog.address}/test-{token_hex(6)}"


def _running(
    count: int, settings: Mapping[str, Any], request: pytest.FixtureRequest
) -> Iterator[Cluster]:
    from distlog.testing import cluster

    with ExitStack() as running:
        try:
            found = running.enter_context(cluster(count, **settings))
        except pytest.fail.Exception:
            request.config.stash.setdefault(INTERRUPTED, []).append(str(request.fixturename))
            raise
        request.config.stash.setdefault(STARTED_WITH, {})[found] = settings
        yield found


def _prepared(cluster: Cluster, request: pytest.FixtureRequest) -> Cluster:
    from distlog.errors import NodeNotReady
    from distlog.testing.source_code import names_topic

    # None if the project has overridden the fixture that starts the nodes.
    started_with = request.config.stash.get(STARTED_WITH, {}).get(cluster)
    if started_with is not None and started_with != request.getfixturevalue("distlog_settings"):
        pytest.fail(
            f"the nodes run with {started_with}, not with the distlog_settings of this test: name "
            "the fixture as an argument of the test, instead of calling getfixturevalue",
            pytrace=False,
        )
    cluster.renew_topic(request.node.name)
    cluster.repair()
    if names_topic(getattr(request, "function", None)):
        # Nodes with TLS or logins refuse.  Their tests mean the `topic` of something else.
        with suppress(NodeNotReady):
            _ = cluster.topic
    return cluster
