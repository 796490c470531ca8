"""The Procfile as `make up` starts it: three nodes, and a last line with the next command."""

import os
import re
import secrets
import select
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.support.linux_calls import pidfd_open
from tests.support.paths import ROOT
from tests.support.real_serf_agents import needs_serf

NODES = ("n1", "n2", "n3")
needs_foreman = pytest.mark.skipif(not shutil.which("foreman"), reason="needs foreman on the PATH")


@dataclass(frozen=True, slots=True)
class Up:
    """A copy of the Procfile on an address and in a directory of its own."""

    directory: Path
    procfile: str = "Procfile"

    @contextmanager
    def start(
        self, *names: str, runner: str = "honcho", **variables: str
    ) -> Iterator[subprocess.Popen[str]]:
        """Run the Procfile.  At the end, stop the runner and all its children."""
        scripts = sysconfig.get_path("scripts")
        path = {"PATH": f"{scripts}:{os.environ['PATH']}"}
        kept = {
            name: value for name, value in os.environ.items() if not name.startswith("DISTLOG_")
        }
        process = subprocess.Popen(
            [runner, "start", "-f", self.procfile, *names],
            cwd=self.directory,
            env=kept | path | variables | {"PYTHONUNBUFFERED": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            process_group=0,
        )
        try:
            yield process
        finally:
            if process.poll() is None:
                process.terminate()
                process.communicate()

    def make(self, target: str) -> subprocess.CompletedProcess[str]:
        """Run a target, without its installation."""
        command = ["make", "-f", ROOT / "Makefile", "--old-file=.venv/installed", target]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True)

    def pid(self, node: str) -> int:
        """Return the process id of a node of this directory."""
        (pid,) = (pid for pid in self.pids() if f"--node-id\0{node}\0" in arguments_of(pid))
        return pid

    def pids(self, command: str = "serve") -> list[int]:
        """Return the ids of this directory's processes that have the argument `command`."""
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and f"\0{command}\0" in arguments_of(int(entry.name)):
                try:
                    if (entry / "cwd").readlink() == self.directory:
                        found.append(int(entry.name))
                except FileNotFoundError:
                    continue
        return found


def arguments_of(pid: int) -> str:
    """Return a process's command line with NUL separators; empty if it is gone."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text("utf-8", "replace")
    except FileNotFoundError, ProcessLookupError:
        return ""


@pytest.fixture
def up(tmp_path: Path) -> Up:
    shutil.copy(ROOT / "Procfile", tmp_path)
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy")
    # Use the Procfile's own ports, on a loopback address that nothing else uses.
    address = (
        f"127.{1 + secrets.randbelow(254)}.{secrets.randbelow(256)}.{1 + secrets.randbelow(254)}"
    )
    deploy = tmp_path / "deploy"
    files = ("Procfile.serf", "Procfile.shards", "Procfile.tls", "node.sh")
    for path in (tmp_path / "Procfile", *(deploy / name for name in files)):
        text = path.read_text("utf-8")
        assert "127.0.0.1" in text
        path.write_text(text.replace("127.0.0.1", address), "utf-8")
    return Up(tmp_path)


@pytest.fixture
def up_tls(up: Up) -> Up:
    """The same nodes with certificates, created as `make up-tls` does."""
    host = (up.directory / "Procfile").read_text("utf-8").partition("--server ")[2].split(":")[0]
    directory = str(up.directory / "data" / "pki")
    command = [sys.executable, "-m", "distlog", "certs", directory, "--hosts", host]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return replace(up, procfile="deploy/Procfile.tls")


def lines_until(process: subprocess.Popen[str], words: str) -> list[str]:
    """Return the output up to the line with `words`; fail with all output if no line has them."""
    assert process.stdout is not None
    lines: list[str] = []
    for line in process.stdout:
        lines.append(line.rstrip())
        if words in line:
            return lines
    pytest.fail(f"it ended without {words!r}:\n" + "\n".join(lines))


def follow_next_line(up: Up, process: subprocess.Popen[str]) -> None:
    """Run the `distlog` command that a node advises."""
    arguments = lines_until(process, "|     ")[-1].partition("distlog ")[2].split()
    subprocess.run([sys.executable, "-m", "distlog", *arguments], cwd=up.directory, check=True)


def test_last_line_shows_next_command(up: Up) -> None:
    with up.start() as process:
        lines = lines_until(process, "Next, in another shell")
    assert "leads 3 nodes" in lines[-1]
    # The nodes are not at the default addresses, so the command needs --server.
    assert re.search(r"distlog produce --server [0-9.:,]+ FILE$", lines[-1])
    for node in NODES:
        assert any(f"{node} is ready for clients" in line for line in lines)
        assert any(f"{node} has a console at http://" in line for line in lines)
    assert len([line for line in lines if "distlog produce" in line]) == 1
    assert any("election started" in line for line in lines)
    # A busy machine has more elections, and warns more.
    usual = [line for line in lines if not re.search("WARNING|term=(?!1\\b)|waiting", line)]
    assert len(usual) <= 15, lines


@pytest.mark.sampled
@pytest.mark.parametrize("runner", ["honcho", pytest.param("foreman", marks=needs_foreman)])
def test_runner_needs_no_active_environment(up: Up, runner: str) -> None:
    scripts = Path(sysconfig.get_path("scripts"))
    if runner == "honcho":
        runner = str(scripts / runner)
    else:
        (up.directory / ".venv").symlink_to(scripts.parent)
    path = ":".join(each for each in os.get_exec_path() if not Path(each, "distlog").exists())
    with up.start("n1", runner=runner, PATH=path, DISTLOG_LOG_LEVEL="info") as process:
        lines_until(process, "looking for the other nodes")


@pytest.mark.full
def test_tls_hint_includes_certificate_flags(up_tls: Up) -> None:
    with up_tls.start() as process:
        lines = lines_until(process, "Next, in another shell")
        command = lines[-1].partition("distlog produce ")[2].removesuffix(" FILE")
        assert " --tls-ca data/pki/ca.pem --tls-cert data/pki/admin.pem" in command
        produced = subprocess.run(
            [sys.executable, "-m", "distlog", "produce", *command.split(), "-"],
            cwd=up_tls.directory,
            input=b"a record\n",
            capture_output=True,
            check=False,
        )
        assert produced.returncode == 0, produced.stderr
        assert "leads 3 nodes" in lines[-1]
        os.kill(up_tls.pid("n1"), signal.SIGKILL)
        assert lines_until(process, "Start it again")[-1].endswith("make n1-tls")
        shutil.rmtree(up_tls.directory / "data" / "n1")
        with up_tls.start("n1") as again:
            lines_until(again, "n1 cannot join: data/n1 is empty")
            follow_next_line(up_tls, again)
            lines_until(again, "n1 is ready for clients")


@pytest.mark.full
def test_two_shards_start(up: Up) -> None:
    with replace(up, procfile="deploy/Procfile.shards").start() as process:
        lines = lines_until(process, "Next, in another shell")
        assert any(re.search(r"s1n\d is ready for clients", line) for line in lines)
        os.kill(up.pid("s1n2"), signal.SIGKILL)
        assert lines_until(process, "Start it again")[-1].endswith("make s1n2")


def test_stop_ends_every_node_cleanly(up: Up) -> None:
    with up.start() as process:
        lines_until(process, "Next, in another shell")
        process.send_signal(signal.SIGINT)
        printed, _ = process.communicate()
    assert process.returncode == 128 + signal.SIGINT
    assert up.pids() == []
    assert "SIGKILL" not in printed
    assert "Traceback" not in printed


@pytest.mark.sampled
@pytest.mark.parametrize("ending", ["closed terminal", "SIGTERM"])
@pytest.mark.parametrize("runner", ["honcho", pytest.param("foreman", marks=needs_foreman)])
def test_nodes_end_with_their_runner(up: Up, runner: str, ending: str) -> None:
    with up.start("n1", runner=runner, DISTLOG_LOG_LEVEL="info") as process:
        lines_until(process, "looking for the other nodes")
        ends = [pidfd_open(pid) for pid in (up.pid("n1"), parent_of(up.pid("n1")))]
        if ending == "SIGTERM":
            process.terminate()
        else:
            os.killpg(process.pid, signal.SIGHUP)
        assert all(has_ended(end) for end in ends)
    assert not (up.directory / "data" / "n1.pid").exists()


def test_second_start_harms_nothing_and_down_stops_all(up: Up, tmp_path_factory) -> None:
    other = Up(tmp_path_factory.mktemp("other-clone"))
    shutil.copytree(up.directory / "deploy", other.directory / "deploy")
    with up.start() as process:
        lines_until(process, "Next, in another shell")
        pids = {node: up.pid(node) for node in NODES}
        assert re.search("runs already, with n1, n2, n3.*make down", up.make("up").stderr)
        with up.start("n1") as again:
            lines_until(again, "n1 runs already")

        # A stale file of another clone has the id of one of these nodes.
        (other.directory / "data").mkdir()
        shutil.copy(up.directory / "data" / "n1.pid", other.directory / "data")
        assert "no node runs" in other.make("down").stdout
        for node, pid in pids.items():
            assert int((up.directory / "data" / f"{node}.pid").read_text()) == pid == up.pid(node)

        assert "stopped n1, n2, n3" in up.make("down").stdout
        assert up.pids() == []
        process.communicate()


@pytest.mark.full
def test_killed_node_restarts_and_never_splits(
    up: Up,
) -> None:
    with up.start() as process:
        lines_until(process, "Next, in another shell")
        kill_as_the_page_says(up)
        lines = lines_until(process, "Start it again")
        assert "n1 has ended (status 137)" in lines[-1]
        assert lines[-1].endswith("make n1")
        with up.start("n1") as again:
            lines_until(again, "n1 is ready for clients")
            assert len(up.pids()) == len(NODES)
            os.kill(up.pid("n1"), signal.SIGKILL)
            lines_until(again, "Start it again")
        assert not (up.directory / "data" / "n1.pid").exists()
        shutil.rmtree(up.directory / "data" / "n1")
        with up.start("n1") as again:
            lines = lines_until(again, "remove that one first (distlog cluster remove)")
            assert not any("is ready for clients" in line for line in lines)


def kill_as_the_page_says(up: Up) -> None:
    """Kill n1 of this directory, and no other node on the machine."""
    n1 = up.pid("n1")
    page = (ROOT / "docs" / "tutorial.md").read_text("utf-8")
    _, _, section = page.partition("## Kill the leader")
    command, *_ = re.findall(r'\bp?kill -.+"', section)
    # Anything but the pid file could match another process's id or command line.
    (file,) = re.fullmatch(r'kill -9 "\$\(cat (\S+)\)"', command).groups()
    assert (up.directory / file).read_text("utf-8") == f"{n1}\n"
    subprocess.run(["sh", "-c", command], cwd=up.directory, check=True)


@needs_serf
def test_serf_cluster_forms_and_leaves_no_agent(up: Up) -> None:
    with replace(up, procfile="deploy/Procfile.serf").start() as process:
        lines = lines_until(process, "Next, in another shell")
        assert "leads 3 nodes" in lines[-1]
        assert len(up.pids("agent")) == len(NODES)
        agents = {parent_of(pid): pidfd_open(pid) for pid in up.pids("agent")}
        killed = up.pid("n2")
        os.kill(killed, signal.SIGKILL)
        lines = lines_until(process, "Start it again")
        assert lines[-1].endswith("make n2 PROCFILE=deploy/Procfile.serf")
        assert has_ended(agents.pop(killed))
        process.send_signal(signal.SIGINT)
        printed, _ = process.communicate()
    assert "SIGKILL" not in printed
    assert "Traceback" not in printed
    assert all(has_ended(agent) for agent in agents.values())


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def has_ended(process: int) -> bool:
    """Tell whether a process ends within some seconds, by its pidfd."""
    readable, _, _ = select.select([process], [], [], 20)
    os.close(process)
    return bool(readable)


@pytest.mark.full
def test_one_failed_node_stops_no_other(up: Up) -> None:
    with up.start() as process:
        lines_until(process, "Next, in another shell")
    (up.directory / "data" / "n2" / "node.json").write_text("damaged", "utf-8")
    with up.start() as process:
        assert lines_until(process, "n2 has failed")[-1].endswith("make n2")
        lines_until(process, "Only if data/n2 is damaged")
        follow_next_line(up, process)
        assert "|     mv data/n2 data/n2." in lines_until(process, "|     ")[-1]
        assert len(up.pids()) == 2
        assert process.poll() is None


def test_failed_node_start_stops_everything(up: Up) -> None:
    (up.directory / "data").write_text("a file where the directory belongs", "utf-8")
    with up.start() as process:
        printed, _ = process.communicate()
    assert process.returncode == 1
    assert "data" in printed
    assert "Traceback" not in printed
