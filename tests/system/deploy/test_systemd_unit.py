"""The systemd unit is valid, and the installed program accepts its command and settings."""

import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sysconfig
import tomllib
from pathlib import Path

import pytest

from distlog.node import serve
from distlog.node.config import load
from distlog.node.console_port import console_skips_client_certificates, others_need_certificates
from distlog.node.security_setup import reached_by
from tests.support.authorities import Pki
from tests.support.command_lines import read_settings
from tests.support.process_cluster import TIMEOUT_S, random_host, until
from tests.support.prometheus import get
from tests.system.conftest import MakeCluster
from tests.system.deploy.containers import DEPLOY, Run

UNIT = DEPLOY / "systemd" / "distlog@.service"
SETTINGS = DEPLOY / "systemd" / "node.toml"
PROGRAM = "/opt/distlog/bin/distlog"
needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None,
    reason="there is no systemd-analyze here (on Debian: apt-get install systemd)",
)


def sections() -> dict[str, dict[str, list[str]]]:
    """Return the unit's keys, each with its values in order."""
    found: dict[str, dict[str, list[str]]] = {}
    section = ""
    for line in UNIT.read_text("utf-8").splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif line and not line.startswith("#"):
            key, equals, value = line.partition("=")
            assert equals, line
            found.setdefault(section, {}).setdefault(key, []).append(value)
    return found


def value(key: str, section: str = "Service") -> str:
    (found,) = sections()[section][key]
    return found


def start_of(node_id: str, config: Path) -> Run:
    """Return the unit's command for an instance, with the settings file in another place."""
    program, *arguments = shlex.split(value("ExecStart").replace("%i", node_id))
    assert program == PROGRAM
    assert f"/etc/distlog/{node_id}.toml" in arguments
    where = [each.replace(f"/etc/distlog/{node_id}.toml", str(config)) for each in arguments]
    return Run(node_id, ("distlog", *where), {})


def systemd_analyze(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["systemd-analyze", *arguments], capture_output=True, text=True, check=False
    )


@pytest.fixture
def installed(tmp_path: Path) -> Path:
    """The unit, with /opt/distlog replaced by the installed program."""
    text = UNIT.read_text("utf-8")
    assert PROGRAM in text
    path = tmp_path / UNIT.name
    path.write_text(text.replace(PROGRAM, f"{sysconfig.get_path('scripts')}/distlog"), "utf-8")
    return path


@needs_systemd
def test_systemd_accepts_unit(installed: Path) -> None:
    done = systemd_analyze("verify", "--man=no", "--recursive-errors=no", str(installed))
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@needs_systemd
def test_systemd_detects_unknown_key(installed: Path) -> None:
    text = installed.read_text("utf-8")
    installed.write_text(text.replace("RestartSec=", "RestartSecs="), "utf-8")
    done = systemd_analyze("verify", "--man=no", "--recursive-errors=no", str(installed))
    assert "RestartSecs" in done.stdout + done.stderr


@needs_systemd
def test_unit_has_low_security_exposure(installed: Path) -> None:
    done = systemd_analyze("security", "--offline=true", str(installed))
    (exposure,) = re.findall(r"Overall exposure level for \S+: ([\d.]+)", done.stdout)
    assert float(exposure) <= 2.0


def test_command_and_example_settings_are_valid() -> None:
    config = read_settings(start_of("n1", SETTINGS))
    assert config.node_id == "n1"
    assert config.data_dir == "/var/lib/distlog/n1"
    assert config.expect == 3
    assert reached_by(config) != "anybody"
    assert others_need_certificates(config)
    assert not console_skips_client_certificates(config), "the node would warn at each start"
    assert len(config.join or ()) == 3
    assert config.advertise in (config.join or ())


async def test_node_starts_waits_and_stops_like_unit(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(["n1"])
    node = cluster["n1"]
    # The machine's name and its wildcard address map to one loopback address.
    # Nothing listens at the other nodes' addresses.
    hosts = {"0.0.0.0": node.host, "node1.example.com": node.host}
    hosts |= {f"node{number}.example.com": random_host() for number in (2, 3)}
    settings = SETTINGS.read_text("utf-8")
    for name, address in hosts.items():
        assert name in settings
        settings = settings.replace(name, address)
    pki = Pki(tmp_path / "pki")
    settings = settings.replace("/etc/distlog/", f"{pki.directory}/")
    placed = tmp_path / "n1.toml"
    placed.write_text(settings, "utf-8")
    (serve, *arguments) = start_of("n1", placed).arguments
    assert serve == "serve"
    place = "/var/lib/distlog/n1"
    node.arguments = [each.replace(place, str(node.data_dir)) for each in arguments]
    assert str(node.data_dir) in node.arguments
    node.variables = {"DISTLOG_HTTP_LISTEN": node.http_address}
    cluster.start("n1")
    assert await node.wait_for_exit(TIMEOUT_S) == 2
    assert "--tls-" in node.says()
    pki.node("n1", hosts=[node.host])
    cluster.start("n1")
    context = ssl.create_default_context(cafile=pki.ca)

    async def waits() -> bool:
        _, text = await get(node.http_address, "/readyz", context)
        return text.startswith("not ready: forming: ")

    await until(waits, "it waits for the others", describe=cluster.describe)
    node.signal(signal.Signals[value("KillSignal")])
    assert await node.wait_for_exit(float(value("TimeoutStopSec"))) == 0


def test_settings_do_not_repeat_unit() -> None:
    given = tomllib.loads(SETTINGS.read_text("utf-8"))
    assert not {"node_id", "data_dir"} & given.keys()
    assert load({"config": str(SETTINGS), "node_id": "n2"}, {}).node_id == "n2"


def test_unit_creates_and_awaits_data_directory() -> None:
    directory = "/var/lib/distlog/%i"
    assert f"--data-dir {directory}" in value("ExecStart")
    assert f"/var/lib/{value('StateDirectory')}" == directory
    journal = "/var/lib/distlog-journal/%i"
    assert value("RequiresMountsFor", "Unit").split() == [directory, journal]
    assert f"-{journal}" in value("ReadWritePaths").split()
    assert value("ProtectSystem") == "strict"


def test_stop_signal_and_timeout_suit_node() -> None:
    needed = (
        serve.HAND_OVER_TIMEOUT_S
        + serve.CALLS_STOP_TIMEOUT_S
        + serve.NODE_STOP_TIMEOUT_S
        + serve.LEAVE_TIMEOUT_S
    )
    assert value("KillSignal") == "SIGTERM"
    assert float(value("TimeoutStopSec")) >= needed
    # The node closes its files after the deadline.
    assert float(value("TimeoutStopSec")) >= serve.CHECKPOINT_DEADLINE_S + 5


def test_restarts_on_failure_but_not_bad_settings() -> None:
    assert value("Restart") == "on-failure"
    assert value("RestartPreventExitStatus") == "2"
    # All allowed restarts must fit well within the start limit's interval.
    # Otherwise systemd would restart the node forever.
    attempts = int(value("StartLimitBurst", "Unit"))
    pause_s = float(value("RestartSec"))
    assert attempts * (pause_s + 10) < float(value("StartLimitIntervalSec", "Unit"))


def test_service_is_not_root_and_has_descriptors() -> None:
    assert value("User") == value("Group") == "distlog"
    assert int(value("LimitNOFILE")) >= 64 * serve.DESCRIPTORS_MIN
    assert value("NoNewPrivileges") == "yes"
    assert value("CapabilityBoundingSet") == ""
