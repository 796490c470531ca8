"""`make test-s3`: start SeaweedFS, run the tests that take `store_url`, and then the drill.

SeaweedFS opens several ports, some on all addresses.
So SeaweedFS and the tests run in a network namespace that has only loopback.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.own_network import bring_loopback_up, can_unshare_network
from tests.support.paths import ROOT
from tests.support.stores import BUCKET, ENDPOINT_VARIABLE, KEYS

ENDPOINT = "http://127.0.0.1:8333"
DRILL = "tests/system/topics/s3_drill.py"
INSIDE = "--inside"
START_TIMEOUT_S = 90
INSTALL = """make test-s3 needs curl, and the program `weed` of SeaweedFS:
    micromamba create -y -p .venv/seaweedfs -c conda-forge seaweedfs
    PATH=$PATH:$PWD/.venv/seaweedfs/bin make test-s3"""
FLAGS = (
    "-ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none "
    "-master.volumeSizeLimitMB=256 -volume.max=80 -s3"
)


def main(arguments: list[str]) -> int | str:
    if arguments[:1] == [INSIDE]:
        bring_loopback_up()
        with tempfile.TemporaryDirectory() as directory:
            return run_tests(Path(directory), arguments[1:])
    if not (shutil.which("weed") and shutil.which("curl")):
        return INSTALL
    if not can_unshare_network():
        return "make test-s3 needs unshare, and root or user namespaces"
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("AWS_") and not name.lower().endswith("_proxy")
    }
    unshare = ["unshare", "--user", "--map-root-user", "--net"]
    command = [*unshare, sys.executable, "-m", "tests.support.s3_server", INSIDE, *arguments]
    return subprocess.call(command, env={**environment, **KEYS, ENDPOINT_VARIABLE: ENDPOINT})


def run_tests(directory: Path, arguments: list[str]) -> int | str:
    key, secret = KEYS.values()
    identity = {
        "name": "tests",
        "credentials": [{"accessKey": key, "secretKey": secret}],
        "actions": ["Admin", "Read", "Write", "List"],
    }
    keys = directory / "keys.json"
    log = directory / "weed.log"
    keys.write_text(json.dumps({"identities": [identity]}))
    with log.open("w") as output:
        command = ["weed", "server", f"-dir={directory}", f"-s3.config={keys}", *FLAGS.split()]
        server = subprocess.Popen(command, stdout=output, stderr=output, cwd=directory)
    try:
        retries = (
            f"--retry {START_TIMEOUT_S} --retry-delay 1 --retry-all-errors --retry-max-time "
            f"{START_TIMEOUT_S} --max-time 10"
        )
        signed = f"--aws-sigv4 aws:amz:us-east-1:s3 --user {key}:{secret}"
        if subprocess.call(
            f"curl --silent --fail {retries} {signed} -X PUT {ENDPOINT}/{BUCKET}".split()
        ):
            return f"{log.read_text()[-4000:]}\nSeaweedFS did not start"
        files = [
            str(each) for each in ROOT.glob("tests/**/test_*.py") if "store_url" in each.read_text()
        ]
        return subprocess.call(
            [
                sys.executable,
                "-m",
                "pytest",
                "-m",
                "object_store",
                *(arguments or [*sorted(files), DRILL]),
            ]
        )
    finally:
        server.kill()
        server.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
