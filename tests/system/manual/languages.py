"""Builds the Go and Node.js examples with the guide's commands, from a copy of proto/ alone.

Go's first build takes two minutes.  So CI runs this module beside its checks, to fill the caches.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.paths import ROOT

# The programs that each example needs.
TOOLS = {"go": ("go",), "node": ("node", "npm")}
BUILD_TIMEOUT_S = 900
# grpcio-tools contains protoc.
PROTOC = 'protoc() { "$PYTHON" -m grpc_tools.protoc "$@"; }'


def build(language: str, directory: Path) -> tuple[list[str], Path]:
    """Build an example.  Return its command without an address, and its working directory."""
    example = f"examples/{language}"
    for source in example, "proto/log":
        shutil.copytree(ROOT / source, directory / source)
    guide = (ROOT / "docs/use/grpc.md").read_text("utf-8")
    (block,) = re.findall(rf"^```sh\n(cd {example}\n.*?)^```", guide, re.M | re.S)
    *steps, last = block.splitlines()
    subprocess.run(
        ["bash", "-ec", "\n".join([PROTOC, *steps])],
        cwd=directory,
        env=os.environ | {"PYTHON": sys.executable},
        check=True,
        timeout=BUILD_TIMEOUT_S,
    )
    *command, _address = last.partition("|")[2].split()
    return command, directory / example


if __name__ == "__main__":
    for name in TOOLS:
        with tempfile.TemporaryDirectory() as scratch:
            build(name, Path(scratch))
