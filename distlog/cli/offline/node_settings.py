"""Settings of `distlog serve`, for the commands that make a data directory."""

from __future__ import annotations

import argparse
import os
from collections.abc import Collection

from distlog.node.config import SETTINGS, ServeConfig, load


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
