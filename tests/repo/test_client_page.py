"""The programs on the client's page run as written."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fake_cluster import FakeCluster
from tests.support.paths import ROOT
from tests.support.running import run

pytestmark = pytest.mark.full_only

PAGE = ROOT / "docs" / "use" / "client.md"
PROGRAMS = re.findall(r"^```python\n(.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
OUTPUTS = (
    [b"0 b'customer 7' b'an order'"],
    [b"b'one record'", b"1 range(2, 4) 100003"],
    [b"[b'a record']"],
)


@pytest.mark.parametrize(("program", "output"), list(zip(PROGRAMS, OUTPUTS, strict=True)))
def test_a_program_on_the_page_runs(program: str, output: list[bytes], tmp_path: Path) -> None:
    async def scenario() -> None:
        async with FakeCluster() as cluster:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", program),
                cwd=tmp_path,
                env=os.environ | {"DISTLOG_SERVER": ",".join(cluster.addresses)},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )
            told, errors = await process.communicate()
            assert (process.returncode, errors) == (0, b"")
            assert told.splitlines() == output

    run(scenario())
