"""Runs `distlog export`, and `distlog produce` with Parquet, in the event loop of a test."""

from typing import Any

from distlog.cli.records import export, produce
from tests.support.commands import parsed
from tests.support.grpc_server import Serving
from tests.support.stores import store_at


async def run_export(
    server: Serving, url: str, *flags: str, store: Any = None, topic: str = "default"
) -> Any:
    from distlog.cli.records.exporter import ExportSummary

    namespace = parsed(export, None, topic, url, "--server", f"127.0.0.1:{server.port}", *flags)
    await export.export(namespace, store or store_at(url), summary := ExportSummary())
    return summary


async def run_produce(server: Serving, *arguments: str) -> Any:
    namespace = parsed(
        produce, None, *arguments, "--format", "parquet", "--server", f"127.0.0.1:{server.port}"
    )
    await produce.produce(namespace, summary := produce.ProduceSummary())
    return summary
