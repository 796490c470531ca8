"""Starting, supervising and restarting an agent, on virtual time and with fake processes."""

import asyncio
import base64
import errno
import json
import os
from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import msgpack
import pytest

from distlog.cluster.discovery.serf.agent import AgentSettings, ManagedAgent
from distlog.cluster.discovery.serf.errors import AgentFailed, AgentProgramUnusable
from tests.support.discovery_worlds import pass_time
from tests.support.fake_serf_agent import header
from tests.support.running import run_by
from tests.support.virtual_loop import VirtualClock, VirtualLoop

KEY = "c2VjcmV0" * 4


class FakeProgram:
    """A process that ends when it is told to."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def end(self, status: int) -> None:
        if not self.ended.done():
            self.ended.set_result(status)

    async def wait(self) -> int:
        return await asyncio.shield(self.ended)

    async def stop(self) -> None:
        self.end(0)

    def kill(self) -> None:
        self.end(-9)


class FakeMachine:
    """Fake processes and network.

    By default, an agent answers at the port in its configuration.
    """

    def __init__(self, loop: VirtualLoop) -> None:
        self.loop = loop
        self.files: dict[str, bytes] = {}
        self.started: list[tuple[float, FakeProgram]] = []
        self.ports = 1000
        # The lifetime of each started agent; None means forever.
        self.lifetime_s: float | None = None
        self.answers = True
        self.is_disk_full = False
        self.has_reserve = True
        # Ports where a foreign agent answers, which does not know our key.
        self.foreign_ports: set[int] = set()

    def draw_on_reserve(self, size: int) -> bool:
        if self.has_reserve:
            self.is_disk_full = False
        return self.has_reserve

    # Programs

    def find(self, program: str) -> str | None:
        return f"/bin/{program}" if program == "serf" else None

    async def start(self, arguments: Sequence[str], output_path: str) -> FakeProgram:
        program = FakeProgram(len(self.started) + 1)
        self.started.append((self.loop.time(), program))
        self.arguments = list(arguments)
        if self.lifetime_s == 0:
            program.end(1)
        elif self.lifetime_s is not None:
            self.loop.call_later(self.lifetime_s, program.end, 1)
        return program

    def write_secret(self, path: str, content: bytes) -> None:
        if self.is_disk_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.files[path] = content

    def read(self, path: str, size_max: int) -> bytes:
        return self.files.get(path, b"")[:size_max]

    def limit_output(self, path: str) -> None:
        pass

    def last_output_line(self, path: str) -> str:
        return "its last words"

    def free_port(self, host: str) -> int:
        self.ports += 1
        return self.ports

    # Network

    async def listen(self, *_: object) -> asyncio.AbstractServer:
        raise AssertionError("nobody listens")

    async def connect(
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> None:
        is_up = bool(self.started) and not self.started[-1][1].ended.done()
        if port not in self.foreign_ports and not (is_up and port == self.configuration["port"]):
            raise ConnectionRefusedError("nobody listens there")
        FakeTransport(self, protocol_factory(), port)

    @property
    def configuration(self) -> dict[str, Any]:
        content: dict[str, Any] = json.loads(self.files["data/serf/agent.json"])
        content["port"] = int(content["rpc_addr"].rpartition(":")[2])
        return content


class FakeTransport(asyncio.Transport):
    """The agent's end of a connection.  It handles the handshake and checks the key."""

    def __init__(self, machine: FakeMachine, protocol: asyncio.Protocol, port: int) -> None:
        super().__init__()
        self._machine = machine
        self._protocol = protocol
        self._port = port
        self._requests: list[Any] = []
        protocol.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        unpacker = msgpack.Unpacker()
        unpacker.feed(bytes(data))
        request = unpacker.unpack()
        body = unpacker.unpack()
        if not self._machine.answers:
            return
        is_known = body.get("AuthKey") == self._machine.configuration["rpc_auth"]
        is_refused = request["Command"] == "auth" and (
            self._port in self._machine.foreign_ports or not is_known
        )
        error = "Invalid authentication token" if is_refused else ""
        self._machine.loop.call_soon(self._protocol.data_received, header(request["Seq"], error))

    def abort(self) -> None:
        self._machine.loop.call_soon(self._protocol.connection_lost, None)


def with_agent(
    story: Callable[[FakeMachine, ManagedAgent], Awaitable[None]], key_file: str = ""
) -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        machine = FakeMachine(loop)
        agent = ManagedAgent(
            AgentSettings("serf", "n1.7", "127.0.0.1", 7946, ["127.0.0.1:7946", "10.0.0.2:7946"],
                          "data/serf", KEY, key_file),
            programs=machine, network=machine, clock=VirtualClock(loop), random=Random(1),
            random_bytes=lambda size: machine.ports.to_bytes(size, "big"),
            draw_on_reserve=machine.draw_on_reserve,
        )  # fmt: skip
        await story(machine, agent)
        await agent.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


def restart_delays(machine: FakeMachine) -> list[float]:
    """Return the pauses between the starts."""
    times = [at for at, _ in machine.started]
    return [after - before for before, after in pairwise(times)]


@run_by(with_agent)
async def test_reserve_pays_for_the_start_on_a_full_disk(
    machine: FakeMachine, agent: ManagedAgent
) -> None:
    machine.is_disk_full = True
    machine.has_reserve = False
    with pytest.raises(AgentFailed, match="No space left"):
        await agent.start({})
    machine.has_reserve = True
    await agent.start({})
    assert len(machine.started) == 1


@run_by(with_agent)
async def test_keys_are_in_file_not_on_command_line(
    machine: FakeMachine, agent: ManagedAgent
) -> None:
    await agent.start({"distlog.id": "n1"})
    configuration = machine.configuration
    assert configuration["encrypt_key"] == KEY
    assert configuration["tags"] == {"distlog.id": "n1"}
    assert machine.arguments == ["/bin/serf", "agent", "-config-file=data/serf/agent.json"]
    assert agent.address is not None
    assert agent.address.auth_key == configuration["rpc_auth"] != ""
    agent.keep_tags({"distlog.id": "n2"})
    assert machine.configuration["tags"] == {"distlog.id": "n2"}


@run_by(with_agent)
async def test_seeds_omit_self_and_add_earlier_peers(
    machine: FakeMachine, agent: ManagedAgent
) -> None:
    machine.files["data/serf/peers.json"] = b'["10.0.0.3:7946", "127.0.0.1:7946"]'
    await agent.start({})
    assert machine.configuration["retry_join"] == ["10.0.0.2:7946", "10.0.0.3:7946"]
    agent.keep_peers([])
    agent.keep_peers(["10.0.0.4:7946"])
    assert json.loads(machine.files["data/serf/peers.json"]) == ["10.0.0.4:7946"]


@pytest.mark.parametrize("content", [b"", b"{", b"{}", b"[1]", b"\xff", b'"text"', b"[" * 100_000])
@run_by(with_agent)
async def test_damaged_peers_file_is_ignored(
    machine: FakeMachine, agent: ManagedAgent, *, content: bytes
) -> None:
    machine.files["data/serf/peers.json"] = content
    await agent.start({})
    assert machine.configuration["retry_join"] == ["10.0.0.2:7946"]


@run_by(with_agent)
async def test_crashing_agent_restarts_with_backoff(
    machine: FakeMachine, agent: ManagedAgent
) -> None:
    machine.lifetime_s = 0.05
    await agent.start({})
    await pass_time(120)
    pauses = restart_delays(machine)
    assert 0.14 <= pauses[0] <= 0.32
    assert all(pause <= 15 * 1.3 + 0.1 for pause in pauses)
    assert pauses[-1] >= 15 * 0.7
    pending_count = 1 if agent.address is None else 0
    assert agent.restart_count == len(machine.started) - 1 + pending_count


@run_by(with_agent)
async def test_long_lived_agent_restarts_at_once(machine: FakeMachine, agent: ManagedAgent) -> None:
    machine.lifetime_s = 40.0
    await agent.start({})
    changes: list[bool] = []
    agent.changed.append(lambda: changes.append(agent.address is not None))
    await pass_time(200)
    pauses = restart_delays(machine)
    assert len(pauses) == 4
    assert all(40.14 <= pause <= 40.33 for pause in pauses)
    assert changes == [False, True] * 4
    assert agent.address is not None
    assert agent.address.auth_key == machine.configuration["rpc_auth"]


@run_by(with_agent)
async def test_hung_agent_is_killed_and_restarted(
    machine: FakeMachine, agent: ManagedAgent
) -> None:
    await agent.start({})
    await pass_time(100)
    assert len(machine.started) == 1
    machine.answers = False
    first = machine.started[0][1]
    await asyncio.wait([first.ended], timeout=60)
    assert first.ended.result() == -9
    machine.answers = True
    await pass_time(60)
    assert agent.address is not None


@run_by(with_agent)
async def test_taken_rpc_port_is_replaced(machine: FakeMachine, agent: ManagedAgent) -> None:
    machine.foreign_ports = {machine.ports + 1}
    await agent.start({})
    assert agent.address is not None
    assert agent.address.port not in machine.foreign_ports
    assert [program.ended.done() for _, program in machine.started] == [True, False]


@run_by(with_agent)
async def test_failed_agent_start_fails_node_cleanly(
    machine: FakeMachine, agent: ManagedAgent
) -> None:
    machine.lifetime_s = 0.0
    with pytest.raises(AgentFailed, match="has ended with status 1, its last line: 'its last"):
        await agent.start({})
    machine.lifetime_s = None
    machine.answers = False
    with pytest.raises(AgentFailed, match="does not answer within 10 s"):
        await agent.start({})
    assert all(program.ended.done() for _, program in machine.started)


def test_missing_program_is_reported_with_remedy() -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        machine = FakeMachine(loop)
        settings = AgentSettings("surf", "n1.7", "127.0.0.1", 7946, [], "data/serf")
        agent = ManagedAgent(
            settings, programs=machine, network=machine, clock=VirtualClock(loop),
            random=Random(1), random_bytes=bytes,
        )  # fmt: skip
        with pytest.raises(AgentProgramUnusable, match="install Serf"):
            await agent.start({})

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


def test_settings_repr_hides_keys() -> None:
    settings = AgentSettings("serf", "n1.7", "127.0.0.1", 7946, [], "data/serf", KEY)
    assert KEY not in repr(settings) + str(settings)


def test_restart_takes_the_last_readable_key(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "key"
    path.touch(0o600)
    rotated = base64.b64encode(bytes(32)).decode()
    changes = (
        lambda: path.write_text(rotated),
        lambda: path.write_text(rotated[:10]),
        path.unlink,
        lambda: os.mkfifo(path, 0o600),
    )

    async def story(machine: FakeMachine, agent: ManagedAgent) -> None:
        await agent.start({})
        for change in changes:
            change()
            machine.started[-1][1].kill()
            await pass_time(5)
            assert agent.address is not None
            assert machine.configuration["encrypt_key"] == rotated

    with_agent(story, str(path))
    assert caplog.text.count("restarts with its last key") == 3
    assert rotated[:10] not in caplog.text
