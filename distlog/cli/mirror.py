"""Copy topics and consumer groups from Kafka, or from another distlog, with the same offsets.

The command copies until it is stopped, and a later run continues there. It writes nothing to the
source. Its topics are read-only until --promote or --failover. Needs confluent-kafka.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING

from distlog.base.display import count_text, printable
from distlog.base.runtime import SystemClock, ThreadWorker
from distlog.cli.admin.schema import add_source_arguments, source_registry
from distlog.cli.admin.topic import config_pair, placement
from distlog.cli.common.arguments import add_server_argument
from distlog.cli.common.connecting import connected, tls_credentials_of
from distlog.cli.common.terminal import (
    clear_progress,
    print_error,
    print_warning,
    progress,
    write_line,
)
from distlog.errors import ConfigurationInvalid, InvalidRequest
from distlog.mirror.properties import read_properties
from distlog.mirror.report import MirrorReport
from distlog.mirror.values import MirrorOptions, SourceFailed
from distlog.records.kafka.unpacking import CODEC_NAMES

if TYPE_CHECKING:
    from distlog.cli.admin.schema_import import ImportResult
    from distlog.cli.admin.source_registry import SourceRegistry
    from distlog.client import Client
    from distlog.mirror.mirror import Mirror

EXAMPLES = (
    "distlog mirror kafka1:9092 --dry-run",
    "distlog mirror kafka1:9092 --topics 'orders|users' --compression zstd",
    "distlog mirror kafka1:9092 --promote",
    "distlog mirror --failover",
)
NO_SCHEMAS = "schemas are not copied without --schema-registry"
REGISTRY_TIMEOUT_S = 8.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_server_argument(parser)
    parser.add_argument(
        "source", nargs="?", metavar="SOURCE", help="the source's brokers, as HOST:PORT,..."
    )
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument(
        "--dry-run",
        action="store_true",
        help="only list the topics, their groups and the obstacles; exit with 1 for an obstacle",
    )
    modes.add_argument(
        "--promote",
        action="store_true",
        help="copy the rest and make the topics writable, unless anything would be lost",
    )
    modes.add_argument(
        "--failover",
        action="store_true",
        help="make the topics writable without the source, whose last records are then missing",
    )
    parser.add_argument(
        "--topics",
        type=pattern,
        metavar="REGEX",
        help="the topics, by their whole names (default: all that do not begin with _)",
    )
    parser.add_argument(
        "--groups",
        type=pattern,
        metavar="REGEX",
        help="the groups and queues, by their whole names; '' for none (default: all)",
    )
    parser.add_argument(
        "--shards", type=placement, metavar="all|N,...", help="the shards for new topics"
    )
    parser.add_argument(
        "--set",
        type=config_pair,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a setting for new topics, which this run does not take from the source; "
        "may be repeated",
    )
    parser.add_argument(
        "--compression",
        choices=CODEC_NAMES,
        default="gzip",
        help="the codec of the copies (default %(default)s, which every client reads)",
    )
    parser.add_argument(
        "--source-config", metavar="FILE", help="librdkafka's properties for TLS and authentication"
    )
    parser.add_argument(
        "--source-token-command",
        metavar="COMMAND",
        help="prints a token for OAUTHBEARER; runs every minute",
    )
    parser.add_argument(
        "--schema-registry", metavar="URL", help="copy this registry with its ids, every minute"
    )
    add_source_arguments(parser)


def pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        problem = f"must be a regular expression such as 'orders|logs.*', not {text!r}: {error}"
        raise argparse.ArgumentTypeError(problem) from None


def run(namespace: argparse.Namespace) -> int:
    options = MirrorOptions(
        namespace.topics, namespace.groups, dict(namespace.set), namespace.shards
    )
    report = MirrorReport(SystemClock(), _print_line, print_warning)
    if namespace.failover:
        return asyncio.run(_fail_over(namespace, options, report))
    if not namespace.source:
        raise ConfigurationInvalid("SOURCE", "is required, except with --failover")
    if namespace.source_login_file and not namespace.schema_registry:
        problem = (
            "needs --schema-registry; the credentials for the brokers belong in --source-config"
        )
        raise ConfigurationInvalid("--source-login-file", problem)
    if find_spec("confluent_kafka") is None:
        remedy = "pip install 'confluent-kafka>=2.12.1,<2.18'"
        problem = f"needs the extra `kafka`, which is not installed: {remedy}"
        raise InvalidRequest("distlog mirror", problem)
    try:
        return asyncio.run(_with_source(namespace, options, report))
    except SourceFailed as error:
        return _failed([str(error)])
    except KeyboardInterrupt:
        if namespace.dry_run or namespace.promote:
            raise
        return 0


async def _fail_over(
    namespace: argparse.Namespace, options: MirrorOptions, report: MirrorReport
) -> int:
    from distlog.mirror.promotion import fail_over
    from distlog.mirror.target import TIMEOUT_S

    async with connected(namespace, timeout_s=TIMEOUT_S) as client:
        return _failed(await fail_over(client, options, SystemClock(), report))


async def _with_source(
    namespace: argparse.Namespace, options: MirrorOptions, report: MirrorReport
) -> int:
    # Imported here, so that a mistake in the flags is reported without loading the libraries.
    from distlog.mirror.connecting import SourceLogin
    from distlog.mirror.exposure import exposure_of
    from distlog.mirror.mirror import Mirror
    from distlog.mirror.source_clients import SourceOpener
    from distlog.mirror.target import TIMEOUT_S

    properties = read_properties(namespace.source_config) if namespace.source_config else {}
    login = SourceLogin(namespace.source, properties, namespace.source_token_command)
    registry = _registry_of(namespace)
    opener = SourceOpener(login, properties, CODEC_NAMES.index(namespace.compression))
    kafka = await opener.open()
    try:
        if registry:
            await ThreadWorker("mirror-registry").submit(registry.subjects)
        async with connected(namespace, timeout_s=TIMEOUT_S) as client:
            copy_schemas = partial(_copy_schemas, client, registry, report)

            def new_mirror() -> Mirror:
                clock = SystemClock()
                return Mirror(
                    client, kafka.source, kafka.reader, copy_schemas, options, clock, report
                )

            mirror = new_mirror()
            await mirror.check_clusters()
            has_tls = tls_credentials_of(namespace) is not None
            exposure = await exposure_of(mirror, has_tls=has_tls, is_promotion=namespace.promote)
            if namespace.dry_run:
                return await _preview(mirror, registry, exposure)
            if exposure:
                return _failed([exposure, "nothing was copied"])
            if namespace.promote:
                if registry is None:
                    report.say(NO_SCHEMAS)
                async with progress(mirror.status):
                    return await _promote(mirror, has_schemas=registry is not None)
            while True:
                async with progress(mirror.status):
                    renewed = await mirror.run_until(opener.open_renewed(kafka, report))
                report.say("the TLS files of the source have changed: continuing with the new ones")
                await kafka.close()
                kafka = renewed
                mirror = new_mirror()
    finally:
        await kafka.close()


async def _preview(mirror: Mirror, registry: SourceRegistry | None, exposure: str | None) -> int:
    from distlog.cli.admin.schema_import import preview_import
    from distlog.mirror.preview import preview

    obstacles = await preview(mirror)
    if exposure:
        obstacles.append(exposure)
    if registry:
        result = await preview_import(mirror.client, registry)
        mirror.report.say(f"schemas: {count_text(result.imported, 'new version')}")
        obstacles += _report_schemas(result, mirror.report)
    else:
        mirror.report.say(NO_SCHEMAS)
    for obstacle in obstacles:
        mirror.report.say(f"obstacle: {obstacle}")
    mirror.report.say(f"{count_text(len(obstacles), 'obstacle')}; nothing was changed")
    return 1 if obstacles else 0


async def _promote(mirror: Mirror, *, has_schemas: bool) -> int:
    from distlog.mirror.promotion import Promotion, PromotionRefused

    try:
        return _failed(await Promotion(mirror, has_schemas=has_schemas).run())
    except PromotionRefused as refusal:
        return _failed([*refusal.args, "no topic was promoted"])


# --- Schemas ---


def _registry_of(namespace: argparse.Namespace) -> SourceRegistry | None:
    if not namespace.schema_registry:
        return None
    return source_registry(namespace, namespace.schema_registry, REGISTRY_TIMEOUT_S)


async def _copy_schemas(
    client: Client, registry: SourceRegistry | None, report: MirrorReport
) -> list[str]:
    from distlog.cli.admin.schema_import import mirror_schemas

    if registry is None:
        return []
    result = await mirror_schemas(client, registry)
    if result.imported:
        report.say(f"schemas: imported {count_text(result.imported, 'version')}")
    return _report_schemas(result, report)


def _report_schemas(result: ImportResult, report: MirrorReport) -> list[str]:
    """Print the notes and the warnings, and return the problems."""
    for note in result.notes:
        report.say(f"schema {note}")
    for warning in result.warnings:
        report.warn(f"schema {warning}")
    remedy = "if no record needs it, promote without --schema-registry"
    return [f"schema {problem}; {remedy}" for problem in result.problems]


# --- Output ---


def _print_line(text: str) -> None:
    clear_progress()
    write_line(sys.stdout, text)


def _failed(problems: Sequence[str]) -> int:
    """Print the problems, and return the exit code."""
    clear_progress()
    for problem in problems:
        print_error(printable(problem))
    return 1 if problems else 0
