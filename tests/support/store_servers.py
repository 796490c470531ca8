"""`make test-with PROGRAM=stores`: test each provider of stores at SeaweedFS or Azurite.

The servers and the tests run in a network namespace that has only loopback.  SeaweedFS opens ports
on all addresses, and no client library must reach a cloud or its metadata service.
"""

import argparse
import fcntl
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.own_network import UNSHARE, bring_loopback_up, can_unshare_network
from tests.support.paths import ROOT
from tests.support.stores import (
    ACCOUNT,
    ACCOUNT_KEY,
    AZURE_PORT,
    BUCKET,
    ENDPOINTS,
    KEYS,
    OPEN_BUCKET,
    OPEN_PORT,
    SCHEME_VARIABLE,
    account_sas_token,
    is_isolated,
)

AZURITE = Path(sys.prefix, "azurite/node_modules/.bin/azurite-blob")
INSIDE_VARIABLE = "TEST_STORE_NAMESPACE"
# The tests for only one provider.  The names of these files keep them out of other runs.
OWN_TESTS = {
    "s3": "tests/system/stores/on_s3.py",
    "az": "tests/system/stores/on_azure.py",
    "gs": "tests/system/stores/on_google.py",
}
# The tests that CI runs for each provider, beside its own.
SHORT_TESTS = ("tests/unit/base/test_object_store.py", "tests/system/stores/test_all_uses.py")
START_TIMEOUT_S = 90
INSTALL = """This needs curl, and the program `weed` of SeaweedFS:
    micromamba create -y -p .venv/seaweedfs -c conda-forge seaweedfs=4.18
    export PATH=$PATH:$PWD/.venv/seaweedfs/bin"""
WEED_FLAGS = (
    "-ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none "
    "-master.volumeSizeLimitMB=256 -master.electionTimeout=1s -volume.max=80 -s3"
)
# SeaweedFS would take keys in its environment as a login to ask for.
OPEN_GATEWAY = (
    "env -u AWS_ACCESS_KEY_ID -u AWS_SECRET_ACCESS_KEY weed s3 -filer=127.0.0.1:8888 "
    f"-port={OPEN_PORT} -port.iceberg=0 -iam=false"
)
AZURITE_FLAGS = f"--blobPort {AZURE_PORT} --silent --disableTelemetry --skipApiVersionCheck"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--schemes", default="s3,az,gs")
    parser.add_argument("--short", action="store_true", help="run only the tests of CI")
    options, chosen = parser.parse_known_args()
    schemes = options.schemes.split(",")
    enter_namespace()
    files = sorted(ROOT.glob("tests/**/test_*.py"))
    shared = (
        SHORT_TESTS
        if options.short
        else [each for each in files if "store_url" in each.read_text()]
    )
    tests = {scheme: chosen or [*shared, OWN_TESTS[scheme]] for scheme in schemes}
    with tempfile.TemporaryDirectory() as directory, running_servers(Path(directory), schemes):
        if options.short:
            statuses = run_together(tests)
        else:
            statuses = [run_alone(scheme, tests[scheme]) for scheme in schemes]
    return 1 if any(statuses) else 0


def run_alone(scheme: str, tests: Sequence[str | Path]) -> int:
    print(f"testing {scheme}://", flush=True)
    return run_pytest(scheme, tests).returncode


def run_together(tests: Mapping[str, Sequence[str | Path]]) -> list[int]:
    """Test all schemes at the same time, because the tests mostly wait.  Print failures last."""
    run = partial(run_pytest, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    with ThreadPoolExecutor(len(tests)) as threads:
        runs = dict(zip(tests, threads.map(run, tests, tests.values()), strict=True))
    for scheme in sorted(runs, key=lambda scheme: runs[scheme].returncode != 0):
        print(f"testing {scheme}://\n{runs[scheme].stdout}", end="", flush=True)
    return [done.returncode for done in runs.values()]


def run_pytest(
    scheme: str, tests: Sequence[str | Path], **options: Any
) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "-m", "object_store", *tests]
    return subprocess.run(command, env=os.environ | {SCHEME_VARIABLE: scheme}, **options)


def enter_namespace() -> None:
    """Start this program again in a new network namespace, without the user's credentials."""
    if INSIDE_VARIABLE in os.environ:
        assert is_isolated()
        bring_loopback_up()
        return
    if not (shutil.which("weed") and shutil.which("curl")):
        raise SystemExit(INSTALL)
    if not can_unshare_network():
        raise SystemExit("This needs unshare, and root or user namespaces.")
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("AWS_", "AZURE_", "GOOGLE_", "BACKUP_", "SERVICE_ACCOUNT"))
        and not name.lower().endswith("_proxy")
    }
    command = [*UNSHARE, sys.executable, *sys.orig_argv[1:]]
    os.execvpe(command[0], command, environment | {INSIDE_VARIABLE: "1"})


@contextmanager
def running_servers(directory: Path, schemes: list[str]) -> Iterator[None]:
    """Serve the buckets of these schemes, and put their credentials into the environment."""
    key_file = directory / "google.json"
    fields = {"client_email": "", "private_key": "", "private_key_id": "", "disable_oauth": True}
    key_file.write_text(json.dumps(fields))
    os.environ.update(
        KEYS,
        AZURITE_ACCOUNTS=f"{ACCOUNT}:{ACCOUNT_KEY}",
        AZURE_STORAGE_ACCOUNT_KEY=ACCOUNT_KEY,
        GOOGLE_APPLICATION_CREDENTIALS=str(key_file),
        GOOGLE_SKIP_SIGNATURE="true",
    )
    log = directory / "servers.log"
    with _only_run(), ExitStack() as stack:
        stack.enter_context(_running(_weed_command(directory), log))
        if "az" in schemes:
            if not AZURITE.exists():
                raise SystemExit("This needs Azurite: make azurite")
            stack.enter_context(_running([str(AZURITE), *AZURITE_FLAGS.split()], log))
            _create(log, f"{ENDPOINTS['az']}/{BUCKET}?restype=container&{account_sas_token()}")
        signed = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(KEYS.values()))
        _create(log, *signed, f"{ENDPOINTS['s3']}/{BUCKET}")
        if "gs" in schemes:
            stack.enter_context(_running(OPEN_GATEWAY.split(), log))
            _create(log, f"{ENDPOINTS['gs']}/{OPEN_BUCKET}")
        yield


@contextmanager
def _only_run() -> Iterator[None]:
    """Refuse a second run.  SeaweedFS has Unix sockets with fixed names, which both would share."""
    with Path(tempfile.gettempdir(), "distlog-test-stores.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SystemExit("Another run uses SeaweedFS: wait until it ends.") from None
        yield


def _weed_command(directory: Path) -> list[str]:
    key, secret = KEYS.values()
    owner = {
        "name": "tests",
        "credentials": [{"accessKey": key, "secretKey": secret}],
        "actions": ["Admin", "Read", "Write", "List"],
    }
    keys = directory / "keys.json"
    keys.write_text(json.dumps({"identities": [owner]}))
    return ["weed", "server", f"-dir={directory}", f"-s3.config={keys}", *WEED_FLAGS.split()]


@contextmanager
def _running(command: list[str], log: Path) -> Iterator[None]:
    with log.open("a") as output:
        server = subprocess.Popen(command, stdout=output, stderr=output, cwd=log.parent)
    try:
        yield
    finally:
        server.kill()
        server.wait()


def _create(log: Path, *request: str) -> None:
    """Create a bucket as soon as its server has started."""
    command = (
        f"curl --silent --fail --retry {START_TIMEOUT_S} --retry-delay 1 --retry-all-errors "
        f"--retry-max-time {START_TIMEOUT_S} --max-time 10 -X PUT"
    )
    if subprocess.call([*command.split(), *request]):
        raise SystemExit(f"{log.read_text()[-4000:]}\nA server did not start.")


if __name__ == "__main__":
    sys.exit(main())
