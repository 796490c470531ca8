"""The programs on the client's page run as written, against a real node."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from distlog.testing import node
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "use" / "client.md"
PROGRAMS = re.findall(r"^```python\n(.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
OUTPUTS = (
    [b"0 b'customer 7' b'an order'"],
    [b"b'one record'", b"1 range(2, 4) 100003"],
    [b"[b'a record']"],
)


@pytest.mark.parametrize(("program", "output"), list(zip(PROGRAMS, OUTPUTS, strict=True)))
def test_a_program_on_the_page_runs(program: str, output: list[bytes], tmp_path: Path) -> None:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("DISTLOG_")}
    with node() as log:
        done = subprocess.run(
            [sys.executable, "-c", program],
            cwd=tmp_path,
            env=kept | {"DISTLOG_SERVER": log.address},
            capture_output=True,
            check=False,
        )
    assert (done.returncode, done.stderr) == (0, b"")
    assert done.stdout.splitlines() == output
