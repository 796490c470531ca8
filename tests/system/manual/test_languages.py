"""The Go and Node.js examples write each line once while nodes die."""

import shutil
import subprocess

import pytest

from distlog import SyncClient
from distlog.testing import cluster
from tests.system.manual.languages import BUILD_TIMEOUT_S, TOOLS, build

ROUND_COUNT = 60


@pytest.mark.timeout(BUILD_TIMEOUT_S + 120)
@pytest.mark.parametrize("language", TOOLS)
def test_example_writes_through_failovers(language, tmp_path):
    # `.ci/install` installs these programs, and fails if it cannot.
    if missing := [tool for tool in TOOLS[language] if shutil.which(tool) is None]:
        pytest.skip(f"there is no {missing[0]} on the PATH")
    command, directory = build(language, tmp_path)
    lines = [f"line {number}" for number in range(2 * ROUND_COUNT)]
    printed = []
    with cluster(3) as nodes, SyncClient(nodes.address) as log:
        leader = nodes.leader
        entry = next(name for name in nodes.names if name != leader)
        command.append(nodes.address_of(entry))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, cwd=directory, text=True, **pipes) as program:
            try:
                for victim, part in (leader, lines[:ROUND_COUNT]), (entry, lines[ROUND_COUNT:]):
                    # The last line waits for the kill, however quick the program is.
                    print(*part[:-1], sep="\n", file=program.stdin, flush=True)
                    printed.append(program.stdout.readline())
                    nodes.kill(victim)
                    print(part[-1], file=program.stdin, flush=True)
                    if victim == entry:
                        nodes.restart()
                    printed += [program.stdout.readline() for _ in part[1:]]
                program.stdin.close()
                assert program.wait() == 0
            finally:
                program.kill()
        assert printed == [f"{offset} {line}\n" for offset, line in enumerate(lines)]
        assert [record.value.decode() for record in log.consume(end="latest")] == lines
