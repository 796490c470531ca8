"""Runs the code blocks of the security pages in order, and checks each section's promises."""

import ast
import asyncio
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from distlog.client import Client
from distlog.client.tls import tls_credentials
from distlog.errors import DistlogError
from tests.repo.pages import without_output
from tests.support import prepared
from tests.support.kafka_clients import KCAT, NO_KCAT
from tests.support.paths import ROOT
from tests.support.process_cluster import TIMEOUT_S, NodeProcess, environment, until
from tests.system.conftest import MakeCluster
from tests.system.kafka_tools import needs_java, tool

PAGES = [
    ROOT / "docs" / "operate" / f"{name}.md"
    for name in ("security", "certificates", "tokens", "permissions")
]
# From this heading on, a page needs a token issuer.  test_tokens.py covers that.
TOKENS = "\n## Tokens ("
BLOCK_OR_HEADING = re.compile(r"^```(\w*)\n(.*?)^```$|^#+ ([^\n]*)$", re.M | re.S)
RESCUE = "If you have locked yourself out"
# These sections run after all others: the first needs the password of the administrator, and the
# second ends `distlog acl`.
LAST = {RESCUE: 1, "A policy file": 2}
LOCKED_OUT = "no administrator can log in"
HAS_JAVA = not needs_java.args[0]


def sections() -> Iterator[tuple[str, list[tuple[str, str]]]]:
    """Yield the heading of each section that has code, and its blocks with their languages."""
    heading = ""
    blocks = []
    pages = (page.read_text("utf-8").partition(TOKENS)[0] for page in PAGES)
    text = "".join(map(without_output, pages))
    for language, code, next_heading in BLOCK_OR_HEADING.findall(text + "\n# End"):
        if not next_heading:
            blocks += [(language, code)] if language not in ("json", "text") else []
            continue
        if blocks:
            yield heading, blocks
        heading = next_heading
        blocks = []


class Reader:
    """The shell of a reader.  Only the addresses differ from the page."""

    def __init__(self, node: NodeProcess) -> None:
        self.node = node
        self.variables = environment() | {"DISTLOG_SERVER": node.address}

    async def follow(self, language: str, code: str) -> None:
        code = code.replace("127.0.0.1:8400", self.node.address)
        code = code.replace("127.0.0.1:9092", self.node.kafka_address)
        code = code.replace("127.0.0.1", self.node.host)
        if language == "python":
            await eval(compile(code, "the page", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {})
            return
        for line in code.replace("\\\n", " ").splitlines():
            if line.startswith("distlog serve "):
                await self._restart(shlex.split(line)[2:])
            else:
                self._type(line)

    def _type(self, line: str) -> None:
        program, *words = shlex.split(line, comments=True)
        if program == "export":
            self.variables.update(word.split("=", 1) for word in words)
        elif program == "unset":
            for word in words:
                del self.variables[word]
        elif program == "distlog" and ">" in words:
            Path(words[-1]).write_text(self.distlog(*words[:-2]))
        elif program == "distlog":
            self.distlog(*words)
        elif program == "kafka-acls":
            # No later command depends on it, and the tests of Kafka's tools report a missing Java.
            if HAS_JAVA:
                tool("AclCommand", *words)
                assert "p, alice, refunds, produce" in self.distlog("acl", "list")
        else:
            subprocess.run(["sh", "-c", line], env=self.variables, check=True, timeout=TIMEOUT_S)

    async def _restart(self, arguments: list[str]) -> None:
        node = self.node
        if node.is_running:
            assert await node.terminate() == 0
        addresses = ("--listen", node.address, "--peer-listen", node.peer_address)
        node.arguments = [*arguments, *addresses, "--kafka-listen", node.kafka_address]
        node.start()
        credentials = tls_credentials("data/pki/ca.pem", "data/pki/n1.pem", "data/pki/n1.key")

        async def leads() -> bool:
            async with Client(node.address, credentials=credentials) as client:
                try:
                    return node.is_running and any(s.is_leader for s in await client.servers())
                except DistlogError:
                    return False

        await until(leads, "the node leads")

    def distlog(self, *arguments: str, fails: bool = False, anonymous: bool = False) -> str:
        """Run a command, and return its output and its errors."""
        variables = dict(self.variables)
        if anonymous:
            del variables["DISTLOG_LOGIN"], variables["DISTLOG_PASSWORD_FILE"]
        output = Path("output")
        with output.open("wb") as file:
            command = prepared.start(self.node.node_id, arguments, file.fileno(), variables)
        try:
            status = command.wait(TIMEOUT_S)
        finally:
            command.kill()
        assert bool(status) == fails, f"{shlex.join(arguments)}: {output.read_text()}"
        return output.read_text()

    # --- Checks for each section ------------------------------------------------------------------

    def check_passwords(self) -> None:
        assert self.distlog("consume", "--topic", "orders") == "first order\nsecond order\n"
        alice = ("--user", "alice", "--password-file", "alice.password")
        status = self.distlog("cluster", "status", *alice, fails=True)
        assert "'alice' may not describe" in status
        assert "unreachable" not in status

    async def lock_out(self) -> None:
        assert LOCKED_OUT not in self.node.says()
        self.distlog("user", "remove", "admin")
        assert "authentication failed" in self.distlog("acl", "list", fails=True)

        async def warns() -> bool:
            return LOCKED_OUT in self.node.says()

        await until(warns, "the node warns")

    def check_policy_file(self) -> None:
        assert self.distlog("user", "list").split() == ["alice", "admin"]
        rescue = ("--user", "rescue", "--password-file", "rescue.password")
        assert "authentication failed" in self.distlog("user", "list", *rescue, fails=True)
        assert "may not" in self.distlog("user", "list", anonymous=True, fails=True)


@pytest.mark.skipif(KCAT is None, reason=NO_KCAT)
def test_page_runs_from_top_to_bottom(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = Reader(make_cluster(["n1"])["n1"])
    checks = {
        "Passwords (SASL, SCRAM)": reader.check_passwords,
        "A policy file": reader.check_policy_file,
    }
    monkeypatch.chdir(tmp_path)

    async def story() -> None:
        for heading, blocks in sorted(sections(), key=lambda each: LAST.get(each[0], 0)):
            if heading == RESCUE:
                await reader.lock_out()
            for block in blocks:
                await reader.follow(*block)
            if heading in checks:
                checks.pop(heading)()

    asyncio.run(story())
    assert not checks
    assert reader.node.says().count(LOCKED_OUT) == 1
