"""One node in the event loop of a program.

This is the node of `distlog serve`, without ports, signal handlers and log configuration.
"""

import asyncio
import logging
import os
import secrets
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from random import Random

from distlog.base.disk import RealDisk
from distlog.base.reserve import Reserve
from distlog.base.runtime import SystemClock, ThreadWorker
from distlog.base.shard_roles import CONTROLLER
from distlog.errors import DataDirectoryInUse, DataDirectoryUnusable, DistlogError
from distlog.node.config import ServeConfig
from distlog.node.embedded.address import ADDRESS
from distlog.node.embedded.channel import InProcessChannel
from distlog.node.node import Node
from distlog.node.real import node_settings, real_interfaces
from distlog.node.settings import NodeSettings, stored_configuration
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.admin.node_facts import NodeFacts
from distlog.server.grpc.services import Services
from distlog.storage.data_directory import DataDirectory

logger = logging.getLogger("distlog.embedded.node")

# How long `close` waits for running calls.
STOP_TIMEOUT_S = 2.0
# How long `open` waits until the node has applied its journal again, and how often it looks.
REPLAY_TIMEOUT_S = 60.0
REPLAY_POLL_S = 0.005
# The process id and the real path of each log that is open, or being opened.
# The list is needed because a lock on a file does not tell who holds it.
OPENED: list[tuple[int, str]] = []


class EmbeddedNode:
    """A cluster of one node inside a program."""

    def __init__(self, node: Node, services: Services, worker: ThreadWorker) -> None:
        """Wrap the parts of a node.  Callers use `open` instead."""
        # The entry in OPENED; None until the node has started.
        self._opened_key: tuple[int, str] | None = None
        self._node = node
        self._services = services
        self._worker = worker

    @classmethod
    async def open(cls, path: str, durability: str) -> EmbeddedNode:
        """Start a node on a data directory, which is created if it does not exist.

        Raises DataDirectoryInUse, DataDirectoryUnusable, StorageFull, and the other errors of a
        starting node.
        """
        key = (os.getpid(), os.path.realpath(path))  # noqa: ASYNC240
        OPENED.append(key)
        try:
            opened = await cls._start(path, durability)
        except BaseException as error:
            OPENED.remove(key)
            if isinstance(error, DataDirectoryInUse) and key in OPENED:
                holder = (
                    "another distlog.open of this process: share its client, also between "
                    "threads, or close it first"
                )
                raise DataDirectoryInUse(error.path, holder) from None
            raise
        opened._opened_key = key
        return opened

    @classmethod
    async def _start(cls, path: str, durability: str) -> EmbeddedNode:
        config = ServeConfig(
            data_dir=path,
            durability=durability,
            http_listen=None,
            console_listen=None,
            kafka_listen=(),
        )
        worker = ThreadWorker("distlog-embedded")
        try:
            # Creates and syncs files, which would block the event loop.
            settings = await worker.submit(prepare, node_settings(config))
            node = Node(settings, replace(real_interfaces(), network=NoNetwork(settings.data_dir)))
        except BaseException:
            worker.close()
            raise
        node.failed.add_done_callback(_log_failure)
        node.replicated_log.queues.running.is_embedded = True
        services = Services(
            node.replicated_log,
            random_bytes=secrets.token_bytes,
            now=SystemClock().monotonic,
            limits=ServerLimits(record_size_max=config.record_size_max),
            facts=NodeFacts(itself=node.discovery.itself, view=node.discovery.view),
            worker=worker,
        )
        opened = cls(node, services, worker)
        try:
            await _start_alone(node)
        except BaseException:
            await opened.close()
            raise
        return opened

    def channel(self) -> InProcessChannel:
        """Return a channel for the calls of a client."""
        return InProcessChannel(self._services.handlers)

    async def close(self) -> None:
        """Write a last checkpoint and release the directory.

        If the node has failed, raise its error.
        """
        try:
            await self._stop()
        except DistlogError as error:
            if not _is_deleted_at_exit(error):
                raise

    async def _stop(self) -> None:
        self._node.replicated_log.refuse_new()
        await self._services.stop(STOP_TIMEOUT_S)
        failure = self._node.failed.exception() if self._node.failed.done() else None
        if failure is None:
            await self._node.stop()
        else:
            self._node.abandon()
            with suppress(DistlogError):
                self._node.close_files()
        self._worker.close()
        if self._opened_key is not None:
            OPENED.remove(self._opened_key)
        if failure is not None:
            raise failure


def _log_failure(failed: asyncio.Future[None]) -> None:
    failure = None if failed.cancelled() else failed.exception()
    if failure is not None and not _is_deleted_at_exit(failure):
        logger.critical(
            "the embedded node has failed, but no acknowledged record is lost: fix the cause and "
            "open the log again problem=%s",
            failure,
        )


def _is_deleted_at_exit(error: BaseException) -> bool:
    """Tell whether an error says that the log's files are gone, after the program's end.

    A log stays open for exit hooks, and one of them may delete its temporary directory.
    """
    has_ended = not threading.main_thread().is_alive()
    return has_ended and isinstance(error.__cause__, FileNotFoundError)


def prepare(settings: NodeSettings) -> NodeSettings:
    """Create the data directory if it does not exist, and return the settings of its node.  Blocks.

    Raises DataDirectoryUnusable if the node belongs to a cluster of several nodes, and the errors
    of `DataDirectory.open`.
    """
    disk = RealDisk()
    random = Random(secrets.randbits(128))
    # An absolute path, because the program may change its working directory.
    path = os.path.abspath(settings.data_dir)
    settings = replace(settings, data_dir=path)
    if DataDirectory.is_at(disk, path):
        with DataDirectory.hold(disk, path) as held:
            if (identity := held.identity_of(())) is not None:
                peers = {identity.node_id: settings.peer_listen}
                settings = replace(settings, node_id=identity.node_id, peers=peers)
    with closing(DataDirectory.open(disk, path, settings.node_id, random)) as directory:
        if directory.shard != CONTROLLER:
            raise belongs_to_shard(path, directory.shard)
        if directory.voters is not None and directory.voters.keys() != {settings.node_id}:
            raise belongs_to_others(path)
        stored_configuration(settings, directory)
        size = settings.reserve_size + settings.allowance_size
        Reserve(disk, directory.reserve_path, size).close()
    return settings


def belongs_to_others(path: str) -> DataDirectoryUnusable:
    """Return the error for the directory of a node that belongs to a cluster of several nodes."""
    problem = "its node is one of several: start it with distlog serve, and connect with Client"
    return DataDirectoryUnusable(path, problem)


def belongs_to_shard(path: str, shard: int) -> DataDirectoryUnusable:
    problem = (
        f"it holds only shard {shard} of a cluster with several shards: start each shard with "
        "distlog serve, and connect with Client"
    )
    return DataDirectoryUnusable(path, problem)


async def _start_alone(node: Node) -> None:
    """Start a node.  Raises DataDirectoryUnusable if it has peers, or is shard 0 of several."""
    try:
        await node.start(ADDRESS)
    except DataDirectoryUnusable:
        _refuse_controller(node)
        raise
    replica = node.replica
    assert replica is not None, "a node that is alone forms its cluster at its start"
    replica.stalls.are_logged = False
    # After a crash, only the journal may know of the other shards.
    last_index = replica.journal.last_index
    loop = asyncio.get_running_loop()
    deadline = loop.time() + REPLAY_TIMEOUT_S
    while replica.state_machine.last_applied_index < last_index:
        if node.failed.done() or loop.time() > deadline:
            break
        await asyncio.sleep(REPLAY_POLL_S)
    _refuse_controller(node)


def _refuse_controller(node: Node) -> None:
    if node.replica is not None and node.replica.state_machine.shards.metadata_logs:
        raise belongs_to_shard(node.settings.data_dir, CONTROLLER) from None


class NoNetwork:
    """The network of an embedded node: it refuses all connections."""

    def __init__(self, path: str) -> None:
        self._path = path

    async def listen(
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> asyncio.AbstractServer:
        """Raise DataDirectoryUnusable: only a node with peers listens."""
        raise belongs_to_others(self._path)

    async def connect(
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> None:
        raise belongs_to_others(self._path)

    def identity_problem(self, transport: asyncio.BaseTransport, node_id: str | None) -> str | None:
        return None
