"""Settings of `distlog serve`, for the commands that make a data directory."""

import argparse
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from random import SystemRandom

from distlog.base.disk import RealDisk
from distlog.cluster.snapshot.offline import move_journal
from distlog.node.config import SETTINGS, ServeConfig, load
from distlog.storage.journal_directory import require_empty


def add_node_settings(parser: argparse.ArgumentParser, names: Collection[str]) -> None:
    """Add the flags of these settings."""
    for row in SETTINGS:
        if row.name in names:
            parser.add_argument(
                row.flag,
                dest=row.name,
                metavar=row.kind.metavar,
                help=f"{row.help} (default {row.default_text})",
            )


def node_settings(namespace: argparse.Namespace, names: Collection[str]) -> ServeConfig:
    """Read these settings from flags and variables, as `distlog serve` does."""
    flags = {name: value for name in names if (value := getattr(namespace, name)) is not None}
    variables = {row.variable for row in SETTINGS if row.name in names}
    return load(flags, {name: os.environ[name] for name in variables if name in os.environ})


@contextmanager
def then_moving_journal(config: ServeConfig) -> Iterator[None]:
    """Check --journal-dir, run a body that makes a data directory, then move its journal there."""
    disk = RealDisk()
    if config.journal_dir is not None:
        require_empty(disk, config.journal_dir, config.data_dir)
    yield
    if config.journal_dir is not None:
        move_journal(disk, config.data_dir, config.journal_dir, random=SystemRandom())


def start_command(config: ServeConfig) -> list[str]:
    """Return the command that starts a node on the new directories."""
    command = ["distlog", "serve", "--node-id", config.node_id, "--data-dir", config.data_dir]
    return (
        command if config.journal_dir is None else [*command, "--journal-dir", config.journal_dir]
    )
