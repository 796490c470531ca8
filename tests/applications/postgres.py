"""A temporary PostgreSQL on loopback, for Debezium and Django."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.process_cluster import free_ports

TIMEOUT_S = 120


class Postgres(NamedTuple):
    port: int
    sql: Callable[[str], None]
    crash_and_restart: Callable[[], None]


@contextmanager
def running_postgres(host: str) -> Iterator[Postgres]:
    """Run a server.  The user and the database are `postgres`."""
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

        def crash_and_restart() -> None:
            run("pg_ctl", "restart", "--silent", "-D", data, "-l", "server.log", "-m", "immediate")

        run("initdb", "--no-sync", "--no-instructions", "-A", "trust", "-U", "postgres", data)
        options = f"-h {host} -p {port} -k {data} -c wal_level=logical"
        run("pg_ctl", "start", "--silent", "-D", data, "-l", "server.log", "-o", options)
        try:
            yield Postgres(port, sql, crash_and_restart)
        finally:
            run("pg_ctl", "stop", "--silent", "-D", data, "-m", "immediate")
