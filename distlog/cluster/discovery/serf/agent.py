"""The Serf agent of a node.

The node starts and watches the agent, restarts it when it ends, and never leaves it running.

    write the configuration -> start the process -> its RPC accepts our key -> watch the process
        ^                                                                          |
        +------------------------ wait 0.2 s to 15 s <-- the process has ended <---+

The configuration is a file that only this user may read, so that no key appears on a command line.
Each process gets a new RPC port and a new key.  A program at that port that does not know the key
is not the agent, and the node leaves that program alone.  Every end of the agent is unexpected,
even with exit status 0: an agent exits with that status if its name is taken.
"""

import asyncio
import errno
import json
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from distlog.base.backoff import Backoff
from distlog.base.display import os_problem
from distlog.base.listeners import Listeners
from distlog.base.programs import Programs, RunningProgram
from distlog.base.runtime import Clock, Network
from distlog.base.tasks import Tasks, left_to_caller
from distlog.cluster.discovery.serf.client import AgentAddress, SerfClient
from distlog.cluster.discovery.serf.errors import (
    AgentFailed,
    AgentProgramUnusable,
    AgentSilent,
    AgentUnreachable,
)
from distlog.errors import ConfigurationInvalid, DistlogError
from distlog.security.key_files import reread_gossip_key

logger = logging.getLogger("distlog.discovery.serf")

# Names in the directory of the agent.
CONFIGURATION_NAME = "agent.json"
OUTPUT_NAME = "output.log"
PEERS_NAME = "peers.json"
# How many gossip addresses to remember, and how many bytes of the file to read.
PEER_COUNT_MAX = 32
FILE_SIZE_MAX = 64 << 10
# The RPC is not encrypted, so only programs on this machine may reach it.
RPC_HOST = "127.0.0.1"
RPC_KEY_SIZE = 16

# How long agents remember a member that has left.
TOMBSTONE_TIMEOUT = "30m"

# Time limit from the start of the process to its first response, which usually takes 15 ms.
READY_TIMEOUT_S = 10.0
READY_INTERVAL_S = 0.02
# How many times to try the first start.
FIRST_TRIES = 3
BACKOFF_MIN_S = 0.2
BACKOFF_MAX_S = 15.0
# After this uptime, the agent counts as healthy, and its successor starts without a longer delay.
SETTLED_AFTER_S = 30.0
# Time between two checks whether the agent answers.
POLL_INTERVAL_S = 10.0
# After this many failed checks in a row, the node kills the agent.
SILENT_POLLS_MAX = 3
RESTART_WARNING = (
    "restarting the Serf agent: read its output if this repeats in_s=%.1f count=%d problem=%s"
)
# The default port of Serf for gossip.
GOSSIP_PORT = 7946


@dataclass(frozen=True, slots=True)
class SerfOptions:
    """The settings of --serf-*.  They include secrets, which `repr` does not show."""

    # For an agent that the node starts: the program, the address for other agents, and the gossip
    # key in base64 ("": none) with its file.
    program: str = "serf"
    listen: tuple[str, int] = ("127.0.0.1", GOSSIP_PORT)
    encrypt_key: str = ""
    key_file: str = ""
    # For an agent that somebody else runs: the key of its RPC ("": none).
    rpc_auth: str = ""
    # HOST:PORT of other agents in the gossip.
    join: tuple[str, ...] = ()

    def __repr__(self) -> str:
        host, port = self.listen
        return f"SerfOptions({self.program} at {host}:{port}, joins {', '.join(self.join)})"


class Agent(Protocol):
    """The agent of a node, whoever runs it."""

    # Notified when `address` changes.
    changed: Listeners[[]]

    @property
    def address(self) -> AgentAddress | None:
        """Return the address of the agent's RPC; None while the agent does not run."""

    @property
    def is_own(self) -> bool:
        """Tell whether the agent belongs to this node alone, and ends with it."""

    async def start(self, tags: Mapping[str, str]) -> None:
        """Start the agent with these tags, or connect to it.

        Raises DistlogError if that is impossible.
        """

    def keep_tags(self, tags: Mapping[str, str]) -> None:
        """Keep these tags over a restart of the agent."""

    def keep_peers(self, addresses: Sequence[str]) -> None:
        """Keep these addresses of other agents over a restart of the agent or of the node."""

    async def close(self) -> None:
        """Stop an agent that belongs to the node, without telling the others that it leaves."""


class ExternalAgent:
    """An agent that somebody else runs."""

    is_own = False

    def __init__(self, address: AgentAddress, network: Network) -> None:
        self.changed: Listeners[[]] = Listeners()
        self._address = address
        self._network = network

    @property
    def address(self) -> AgentAddress | None:
        return self._address

    async def start(self, tags: Mapping[str, str]) -> None:
        """Check which program answers at the agent's address.

        The agent may be down, but no other program may answer.
        Raises AgentNotAuthenticated, AgentAnswerInvalid.
        """
        try:
            client = await SerfClient.open(self._network, self._address)
        except (AgentUnreachable, AgentSilent) as problem:
            logger.warning(
                "the Serf agent does not answer yet: start it, or correct --discovery problem=%s",
                problem,
            )
            return
        client.close()

    def keep_tags(self, tags: Mapping[str, str]) -> None:
        """Do nothing: discovery sets the tags again if the agent has lost them."""

    def keep_peers(self, addresses: Sequence[str]) -> None:
        """Do nothing: the owner of the agent decides which agents it joins."""

    async def close(self) -> None:
        """Do nothing: the agent continues."""


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """The settings of an agent that the node starts."""

    # A program name to search in PATH, or a path.
    program: str
    # The name in the gossip, which must be unique.
    name: str
    # The address for other agents.
    # With port 0, the node chooses a port, and keeps that port as long as the node runs.
    host: str
    port: int
    # HOST:PORT of other agents.
    join: Sequence[str]
    # The directory of the agent's files.
    directory: str
    # 32 bytes in base64; "": the gossip is not encrypted.
    encrypt_key: str = ""
    # The file from which a restarted agent gets its key; "": the key never changes.
    key_file: str = ""

    def __repr__(self) -> str:
        return f"AgentSettings({self.name} at {self.host}:{self.port})"


class ManagedAgent:
    """An agent that the node starts, watches and stops."""

    is_own = True

    def __init__(
        self,
        settings: AgentSettings,
        *,
        programs: Programs,
        network: Network,
        clock: Clock,
        random: Random,
        random_bytes: Callable[[int], bytes],
        draw_on_reserve: Callable[[int], bool] = lambda size: False,
    ) -> None:
        """Prepare the agent.

        Args:
            random_bytes: Makes keys, so it must be cryptographically secure.
            draw_on_reserve: Frees bytes of the node's disk reserve.  Returns False if it is empty.
        """
        self.changed: Listeners[[]] = Listeners()
        self._settings = settings
        self._programs = programs
        self._network = network
        self._clock = clock
        self._random = random
        self._random_bytes = random_bytes
        self._draw_on_reserve = draw_on_reserve
        self._path = ""
        self._encrypt_key = settings.encrypt_key
        self._tags: dict[str, str] = {}
        # The last known addresses of other agents.  The agent's own snapshot does not help: under
        # its new name, the agent takes itself for another member, and joins only itself.
        self._peers: tuple[str, ...] = ()
        self._gossip_port = settings.port
        self._address: AgentAddress | None = None
        self._running: RunningProgram | None = None
        self._started_at = 0.0
        self._tasks = Tasks()
        # How many times the agent was restarted.
        self.restart_count = 0

    @property
    def address(self) -> AgentAddress | None:
        return self._address

    @property
    def running(self) -> RunningProgram | None:
        """Return the process, or None."""
        return self._running

    @property
    def gossip_address(self) -> str:
        """Return HOST:PORT for other agents, after the start."""
        return str(AgentAddress(self._settings.host, self._gossip_port))

    @property
    def output_path(self) -> str:
        return f"{self._settings.directory}/{OUTPUT_NAME}"

    # --- Life ------------------------------------------------------------------------------------

    async def start(self, tags: Mapping[str, str]) -> None:
        """Return when the agent answers.

        Raises AgentProgramUnusable, or AgentFailed after some attempts.
        """
        self._tags = dict(tags)
        self._path = self._programs.find(self._settings.program) or ""
        if not self._path:
            raise AgentProgramUnusable(self._settings.program, "there is no such program")
        self._peers = self._read_peers()
        backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S)
        for _ in range(FIRST_TRIES - 1):
            delay_s = backoff.next_s()
            try:
                await self._begin()
                break
            except AgentFailed as problem:
                logger.warning(RESTART_WARNING, delay_s, self.restart_count, problem)
            await asyncio.sleep(delay_s)
        else:
            await self._begin()
        self._tasks.keep_running(self._keep_running)

    def keep_tags(self, tags: Mapping[str, str]) -> None:
        self._tags = dict(tags)
        if self._address is not None:
            # The agent reads its file again at SIGHUP, too.
            try:
                self._write_configuration(self._address)
            except OSError as error:
                logger.warning(
                    "cannot write the configuration of the Serf agent: free space, or correct "
                    "its directory problem=%s",
                    error,
                )

    def keep_peers(self, addresses: Sequence[str]) -> None:
        peers = tuple(addresses[:PEER_COUNT_MAX])
        # The last known addresses are better than no addresses.
        if not peers or peers == self._peers:
            return
        self._peers = peers
        try:
            self._programs.write_secret(self._peers_path, json.dumps(peers).encode())
        except OSError as error:
            logger.warning(
                "cannot write the peers of the Serf agent: free space, or correct its directory "
                "problem=%s",
                error,
            )

    def _read_peers(self) -> tuple[str, ...]:
        """Return the addresses that the node's last run has written; () for a damaged file."""
        content = self._programs.read(self._peers_path, FILE_SIZE_MAX)
        try:
            peers = json.loads(content or b"[]")
        except ValueError, RecursionError:
            return ()
        if not isinstance(peers, list) or not all(isinstance(each, str) for each in peers):
            return ()
        return tuple(peers[:PEER_COUNT_MAX])

    @property
    def _peers_path(self) -> str:
        return f"{self._settings.directory}/{PEERS_NAME}"

    async def close(self) -> None:
        """Stop the agent.  Other agents see it as failed until it is back."""
        await self._tasks.close()
        self._set_address(None)
        if self._running is not None:
            await self._running.stop()
            self._running = None

    # --- One process ------------------------------------------------------------------------------

    async def _begin(self) -> None:
        """Start a process and wait until it answers.

        Raises AgentFailed; then no process is left.
        """
        try:
            if not self._gossip_port:
                self._gossip_port = self._programs.free_port(self._settings.host)
            port = self._programs.free_port(RPC_HOST)
            address = AgentAddress(RPC_HOST, port, self._random_bytes(RPC_KEY_SIZE).hex())
            self._write_configuration(address)
            self._programs.limit_output(self.output_path)
            self._started_at = self._clock.monotonic()
            arguments = [self._path, "agent", f"-config-file={self._configuration_path}"]
            self._running = await self._programs.start(arguments, self.output_path)
        except OSError as error:
            problem = f"cannot be started: {os_problem(error)} ({error.filename or ''})"
            raise AgentFailed(problem, self.output_path) from error
        try:
            await self._wait_until_ready(self._running, address)
        except BaseException:
            await self._running.stop()
            self._running = None
            raise
        self._set_address(address)
        logger.info(
            "the Serf agent runs name=%s gossip=%s", self._settings.name, self.gossip_address
        )

    async def _wait_until_ready(self, running: RunningProgram, address: AgentAddress) -> None:
        ended = Tasks(left_to_caller).start(running.wait())
        deadline = self._clock.monotonic() + READY_TIMEOUT_S
        try:
            while True:
                try:
                    client = await SerfClient.open(self._network, address)
                    client.close()
                    return
                except (AgentUnreachable, AgentSilent) as problem:
                    last: DistlogError = problem
                except DistlogError as problem:
                    # Another program has taken the port in the meantime, so the agent fails to
                    # listen.
                    what = "found another program at its RPC port"
                    raise AgentFailed(what, self.output_path) from problem
                await asyncio.wait([ended], timeout=READY_INTERVAL_S)
                if ended.done():
                    raise self._end_of(ended.result())
                if self._clock.monotonic() > deadline:
                    what = f"does not answer within {READY_TIMEOUT_S:g} s"
                    raise AgentFailed(what, self.output_path) from last
        finally:
            ended.cancel()

    def _end_of(self, status: int) -> AgentFailed:
        how = f"was ended by signal {-status}" if status < 0 else f"has ended with status {status}"
        last_line = self._programs.last_output_line(self.output_path)
        return AgentFailed(f"{how}, its last line: {last_line!r}", self.output_path)

    @property
    def _configuration_path(self) -> str:
        return f"{self._settings.directory}/{CONFIGURATION_NAME}"

    def _write_configuration(self, address: AgentAddress) -> None:
        settings = self._settings
        content: dict[str, object] = {
            "node_name": settings.name,
            "bind": self.gossip_address,
            "rpc_addr": str(address),
            "rpc_auth": address.auth_key,
            "tags": self._tags,
            # An agent that joins itself counts this as a success, and searches no further.
            "retry_join": [
                each
                for each in dict.fromkeys((*settings.join, *self._peers))
                if each != self.gossip_address
            ],
            "retry_interval": "1s",
            # Every run of a node leaves a name behind.
            "tombstone_timeout": TOMBSTONE_TIMEOUT,
            # The node may be back in a moment, so the agent must not leave.
            "leave_on_terminate": False,
            "skip_leave_on_interrupt": True,
        }
        if self._encrypt_key:
            content["encrypt_key"] = self._encrypt_key
        text = json.dumps(content, indent=2) + "\n"
        try:
            self._programs.write_secret(self._configuration_path, text.encode())
        except OSError as error:
            # Without this file the node cannot start, and it must start on a full disk too.
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            if not is_full or not self._draw_on_reserve(FILE_SIZE_MAX):
                raise
            self._programs.write_secret(self._configuration_path, text.encode())

    # --- Watching ---------------------------------------------------------------------------------

    async def _keep_running(self) -> None:
        backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S)
        problem: DistlogError = AgentFailed("was not started", self.output_path)
        while True:
            if self._running is not None:
                problem = await self._watch(self._running)
                lived_s = self._clock.monotonic() - self._started_at
                if lived_s > SETTLED_AFTER_S:
                    backoff.reset()
            self._running = None
            self._set_address(None)
            jittered_s = backoff.next_s() * self._random.uniform(0.7, 1.3)
            self.restart_count += 1
            logger.warning(
                RESTART_WARNING,
                jittered_s,
                self.restart_count,
                problem,
            )
            await asyncio.sleep(jittered_s)
            self._reload_key()
            try:
                await self._begin()
            except AgentFailed as failure:
                problem = failure

    def _reload_key(self) -> None:
        """Read the key file again, because the operator may have rotated the key."""
        path = self._settings.key_file
        if not path:
            return
        try:
            self._encrypt_key = reread_gossip_key("--serf-key-file", path)
        except ConfigurationInvalid as error:
            logger.warning(
                "the Serf agent restarts with its last key: correct --serf-key-file problem=%s",
                error.problem,
            )

    async def _watch(self, running: RunningProgram) -> AgentFailed:
        """Wait until the process has ended, and return the reason."""
        silent_count = 0
        while True:
            try:
                async with asyncio.timeout(POLL_INTERVAL_S):
                    return self._end_of(await running.wait())
            except TimeoutError:
                silent_count = 0 if await self._answers() else silent_count + 1
            try:
                self._programs.limit_output(self.output_path)
            except OSError as error:
                logger.warning(
                    "cannot truncate the output file of the Serf agent: free space, or correct "
                    "its directory problem=%s",
                    error,
                )
            if silent_count >= SILENT_POLLS_MAX:
                # The others still see the agent as alive, so only this node can notice.
                running.kill()
                await running.wait()
                return AgentFailed("stopped answering and was killed", self.output_path)

    async def _answers(self) -> bool:
        assert self._address is not None
        try:
            client = await SerfClient.open(self._network, self._address)
        except DistlogError:
            return False
        client.close()
        return True

    def _set_address(self, address: AgentAddress | None) -> None:
        if address != self._address:
            self._address = address
            self.changed.notify()
