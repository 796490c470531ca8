"""A temporary PostgreSQL on loopback, for Debezium."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.process_cluster import free_ports

TIMEOUT_S = 120


@contextmanager
def running_postgres(host: str) -> Iterator[tuple[int, Callable[[str], None]]]:
    """Yield the port, and a function that runs SQL.  The user and the database are `postgres`."""
    programs = Path(subprocess.check_output(["pg_config", "--bindir"], text=True).strip())
    (port,) = free_ports(host, 1)
    # PostgreSQL refuses to run as root, and its user cannot enter pytest's directories.
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as data:
        if user:
            shutil.chown(data, user)

        def run(program: str, *arguments: str) -> None:
            command = [programs / program, *arguments]
            subprocess.run(
                command,
                user=user,
                cwd=data,
                check=True,
                timeout=TIMEOUT_S,
                stdout=subprocess.DEVNULL,
            )

        def sql(text: str) -> None:
            run("psql", "-q", "-h", host, "-p", str(port), "-U", "postgres", "-c", text)

        run("initdb", "--no-sync", "--no-instructions", "-A", "trust", "-U", "postgres", data)
        options = f"-h {host} -p {port} -k {data} -c wal_level=logical"
        run("pg_ctl", "start", "--silent", "-D", data, "-l", "server.log", "-o", options)
        try:
            yield port, sql
        finally:
            run("pg_ctl", "stop", "--silent", "-D", data, "-m", "immediate")
