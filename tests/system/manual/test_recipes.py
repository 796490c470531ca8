"""The programs of docs/use/recipes.md run as written, and type checkers accept them."""

from __future__ import annotations

import http.client
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from distlog import SyncClient
from distlog.testing import Cluster, node
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "use" / "recipes.md"
# Each program by the heading above it.
PROGRAMS = dict(
    re.findall(r"^## (.*?)\n.*?^```python\n(.*?)^```", PAGE.read_text("utf-8"), re.M | re.S)
)
(QUEUE_PROGRAM,) = re.findall(
    r"^```python\n(.*?)^```", PAGE.with_name("queues.md").read_text("utf-8"), re.M | re.S
)
PEOPLE = 'name,note\r\nAnn,"one\ntwo"\r\nBob,\r\n'


@pytest.fixture(scope="module")
def log() -> Iterator[Cluster]:
    with node() as started:
        yield started


def environment(log: Cluster) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("DISTLOG_")}
    return kept | {"DISTLOG_SERVER": log.address, "PYTHONUNBUFFERED": "1"}


@pytest.mark.parametrize(
    ("title", "output"),
    [
        ("A script", "0 b'customer 7' b'2 apples'"),
        ("Event sourcing: decide, and write only if nothing has changed", "True False"),
        ("A configuration store", "b'debug' b'3'"),
        ("CSV in, CSV out", ""),
        ("From a topic to SQL and a plot", "7.0"),
        ("A million messages, with progress", "1,000,000 of 1,000,000 are safe"),
    ],
)
def test_program_runs_to_completion(title: str, output: str, log: Cluster, tmp_path: Path) -> None:
    # As Excel saves it.
    (tmp_path / "people.csv").write_text(PEOPLE, "utf-8-sig", newline="")
    finished = subprocess.run(
        [sys.executable, "-c", PROGRAMS[title]],
        cwd=tmp_path,
        env=environment(log),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (finished.returncode, finished.stderr) == (0, "")
    assert finished.stdout.strip().rpartition("\n")[2].rpartition("\r")[2] == output
    if title.startswith("CSV"):
        assert (tmp_path / "copy.csv").read_bytes().decode() == PEOPLE
    if title.endswith("plot"):
        assert (tmp_path / "sales.png").read_bytes().startswith(b"\x89PNG")


def test_programs_with_tables_run(log: Cluster) -> None:
    page = PAGE.with_name("compaction.md").read_text("utf-8")
    program = "\n".join(re.findall(r"^```python\n(.*?)^```", page, re.M | re.S))
    told = subprocess.check_output([sys.executable, "-c", program], env=environment(log), text=True)
    assert told == "b'Lima' Change(key=b'carol', value=b'Lima')\nb'Lima, Peru'\n"


def test_program_with_a_queue_runs(log: Cluster) -> None:
    command = [sys.executable, "-c", QUEUE_PROGRAM]
    told = subprocess.check_output(command, env=environment(log), text=True)
    sent = [f"sent to {name}@example.org" for name in ("ann", "busy", "later")]
    assert sorted(told.splitlines()) == ["dead: b'nobody' b'no address'", *sent]


def test_workers_share_the_work(log: Cluster, tmp_path: Path) -> None:
    with SyncClient(log.address) as client:
        client.create_topic("jobs", partition_count=8)
        for number in range(16):
            client.produce("jobs", b"%d" % number, partition=number % 8)
    program = PROGRAMS["Workers that share a topic"]
    worker = subprocess.Popen(
        [sys.executable, "-c", program], env=environment(log), stdout=subprocess.PIPE, text=True
    )
    assert worker.stdout is not None
    try:
        done = {worker.stdout.readline() for _ in range(16)}
    finally:
        worker.kill()
        worker.communicate()
    assert done == {f"done: {number}\n" for number in range(16)}


def test_killed_worker_bills_each_purchase_once(log: Cluster) -> None:
    purchases = [b"%d" % number for number in range(300)]
    program = PROGRAMS["A worker with exactly one result for each input"]
    program = program.replace('group="billing"', 'group="billing", session_timeout_s=1')
    with SyncClient(log.address) as client:
        client.create_topic("purchases", partition_count=4)
        client.create_topic("bills")
        with client.transaction() as t:
            for purchase in purchases:
                t.produce("purchases", purchase, key=purchase)
        for last in (20, len(purchases) - 1):
            with subprocess.Popen([sys.executable, "-c", program], env=environment(log)) as worker:
                try:
                    with client.consume("bills") as bills:
                        next(bill for bill in bills if bill.offset == last)
                finally:
                    worker.kill()
        found = [bill.value for bill in client.consume("bills", end="latest")]
    assert sorted(found) == sorted(b"bill for " + purchase for purchase in purchases)


def test_browser_receives_every_message(log: Cluster, tmp_path: Path) -> None:
    title = "A web page that shows events as they happen"
    (tmp_path / "chat.py").write_text(PROGRAMS[title])
    # The server inherits a listening socket, so the test need not wait for it.
    with socket.create_server(("127.0.0.1", 0)) as listening:
        port = listening.getsockname()[1]
        number = listening.fileno()
        server = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", "chat:app", "--fd", str(number), "--lifespan", "on"],
            cwd=tmp_path,
            env=environment(log),
            pass_fds=[number],
        )
    try:
        for offset, said in enumerate((b"hello\r\nthere", b"again")):
            speaking = http.client.HTTPConnection("127.0.0.1", port)
            speaking.request("POST", "/say", said)
            assert speaking.getresponse().read() == b"%d" % offset
        for headers, event in (
            ({}, b"id: 0\ndata: hello\ndata: there\n\n"),
            ({"Last-Event-ID": "0"}, b"id: 1\ndata: again\n\n"),
        ):
            browser = http.client.HTTPConnection("127.0.0.1", port)
            browser.request("GET", "/events", headers=headers)
            assert browser.getresponse().read(len(event)) == event
            browser.close()
    finally:
        server.kill()
        server.wait()


def test_notebook_cell_works_in_running_loop(log: Cluster, tmp_path: Path) -> None:
    # A notebook shows the value of the last expression, and runs an event loop.
    *lines, last = PROGRAMS["A notebook cell"].strip().split("\n")
    body = "\n".join(f"    {line}" for line in (*lines, f"print({last})"))
    program = f"import asyncio\n\nasync def cell():\n{body}\n\nasyncio.run(cell())\n"
    told = subprocess.check_output([sys.executable, "-c", program], env=environment(log), text=True)
    assert told == "['tried it']\n"


exec(PROGRAMS["Tests with real nodes"])


# `make check` runs it.
def test_type_checkers_accept_every_program(tmp_path: Path) -> None:
    assert len(PROGRAMS) == 11
    for number, program in enumerate([*PROGRAMS.values(), QUEUE_PROGRAM]):
        (tmp_path / f"recipe_{number}.py").write_text(program)
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--follow-imports=silent",
        "--cache-dir",
        os.devnull,
        ".",
    ]
    finished = subprocess.run(
        command,
        cwd=tmp_path,
        env=os.environ | {"MYPYPATH": str(PAGE.parents[2])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert finished.returncode == 0, finished.stdout
