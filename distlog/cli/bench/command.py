"""Measure the throughput and the latency of a cluster, as a client sees them.

It works with any cluster. The records that it writes to the topic stay there. Each run starts with
a warm-up, which is not measured, and has a limit in time and records. Ctrl-C ends the run and
prints the results so far.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from distlog.cli.admin.cluster import status_of
from distlog.cli.admin.topic import topic_name
from distlog.cli.bench import loads as bench_loads
from distlog.cli.bench.loads import STAMP, Load
from distlog.cli.bench.plot import INSTALL, SUFFIX, draw, require_matplotlib
from distlog.cli.bench.samples import SHARES, UNKNOWN, LoadSamples
from distlog.cli.common.arguments import add_server_argument, add_timeout_argument
from distlog.cli.common.connecting import connected
from distlog.cli.common.signals import EXIT_INTERRUPTED
from distlog.cli.common.terminal import print_error, progress
from distlog.cli.common.units import size
from distlog.errors import ConfigurationInvalid, DistlogError, TopicExists

if TYPE_CHECKING:
    from distlog.client import Client

EXAMPLES = (
    "distlog bench produce --duration 10",
    "distlog bench latency --of tail",
)
MIXED = "mixed"
DURABILITIES = {
    "fsync": "fsync: a record is acknowledged when a majority has synced it",
    "os": (
        "os: a record is acknowledged when a majority has written it; the nodes sync it within a "
        "second"
    ),
    MIXED: "mixed: some nodes acknowledge records that they have written but not synced",
    UNKNOWN: "unknown: no node reported it",
}

# --- The flags ------------------------------------------------------------------------------------

DURATION_S = 10.0
DURATION_MAX_S = 3600.0
WARM_UP_S = 1.0
WARM_UP_MAX_S = 60.0
COUNT_MAX = 1_000_000_000
# Each record is a sample, and all samples are kept in memory.
LATENCY_COUNT_MAX = 10_000_000
RECORD_SIZE_MAX = 32 << 20
BATCH_MAX = 10_000
IN_FLIGHT_MAX = 16
LINGER_MAX_MS = 10_000.0
MEMORY_SIZE_RANGE = (1 << 20, 1 << 30)
CALLERS_MAX = 1_000
RATE_MAX = 10_000.0
TIMEOUT_S = 30.0
AUTO = "auto"
# Size of the frames of a batch, with 8 bytes for each record.
BATCH_SIZE_MAX = 4 << 20
FRAME_COST = 8


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    produce = _add_action(actions, "produce", "append records as fast as the cluster takes them")
    _add_record_size(produce)
    produce.add_argument(
        "--batch",
        type=batch,
        default=0,
        metavar=f"N|{AUTO}",
        help=(
            f"records in a batch, 1 to {BATCH_MAX}, in up to 4 MiB. {AUTO}: send single records, "
            f"which the client groups into batches (default {AUTO})"
        ),
    )
    produce.add_argument(
        "--in-flight",
        type=whole(1, IN_FLIGHT_MAX),
        metavar="N",
        help=(
            f"with --batch N: number of unacknowledged batches, 1 to {IN_FLIGHT_MAX} (default "
            f"{IN_FLIGHT_MAX})"
        ),
    )
    produce.add_argument(
        "--linger",
        type=real(0, LINGER_MAX_MS),
        metavar="MS",
        help=(
            f"with --batch {AUTO}: how long the client waits for more records for a batch, up to "
            f"{LINGER_MAX_MS:g} ms (default 0)"
        ),
    )
    produce.add_argument(
        "--memory",
        type=memory_size,
        default=32 << 20,
        metavar="BYTES",
        help="size of all unacknowledged records, 1MiB to 1GiB (default 32MiB)",
    )
    consume = _add_action(
        actions, "consume", "read a topic again and again, as fast as one client can"
    )
    consume.add_argument(
        "--by",
        choices=("records", "lists", "batches"),
        default="records",
        help=(
            "read single records, lists of the records of a batch, or unparsed batches (default "
            "records)"
        ),
    )
    consume.add_argument(
        "--from",
        dest="start",
        type=whole(0, (1 << 63) - 1),
        metavar="OFFSET",
        help="offset of the first record to read (default: the first one in the topic)",
    )
    _add_latency(actions)


def _add_latency(actions: Any) -> None:
    latency = _add_action(actions, "latency", "append one record at a time, and wait for each")
    _add_record_size(latency)
    latency.add_argument(
        "--of",
        choices=("stream", "call", "tail"),
        default="stream",
        help=(
            "wait for the acknowledgement on a producer's stream, for a call of Client.produce, "
            "or for a consumer at the end of the topic to receive the record (default stream)"
        ),
    )
    latency.add_argument(
        "--callers",
        type=whole(1, CALLERS_MAX),
        default=1,
        metavar="N",
        help=f"number of concurrent callers, 1 to {CALLERS_MAX} (default 1)",
    )
    latency.add_argument(
        "--rate",
        type=real(1, RATE_MAX),
        metavar="N",
        help=f"with --of tail: records per second, 1 to {RATE_MAX:g} (default 200)",
    )


def _add_action(actions: Any, name: str, summary: str) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = actions.add_parser(
        name,
        help=summary,
        description=f"{summary[0].upper()}{summary[1:]}.",
        examples=(f"distlog bench {name} --duration 10 --topic bench",),
    )
    add_server_argument(parser)
    parser.add_argument(
        "-t", "--topic", type=topic_name, help="the topic to use (default: default)"
    )
    if name != "consume":
        parser.add_argument(
            "--create-topic", action="store_true", help="create the topic if it does not exist"
        )
    count_max = LATENCY_COUNT_MAX if name == "latency" else COUNT_MAX
    parser.add_argument(
        "--duration",
        type=real(0.001, DURATION_MAX_S),
        default=DURATION_S,
        metavar="SECONDS",
        help=f"time limit of the measurement, up to {DURATION_MAX_S:g} (default %(default)g)",
    )
    parser.add_argument(
        "--count",
        type=whole(1, count_max),
        metavar="N",
        help=f"stop after this many records, up to {count_max} (default: no limit but the time)",
    )
    parser.add_argument(
        "--warm-up",
        type=real(0, WARM_UP_MAX_S),
        default=WARM_UP_S,
        metavar="SECONDS",
        help=(
            f"length of the warm-up, which is not measured, up to {WARM_UP_MAX_S:g} (default "
            "%(default)g)"
        ),
    )
    add_timeout_argument(parser, TIMEOUT_S, "how long to wait for an answer")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument(
        "--plot",
        type=picture,
        metavar="FILE.png",
        help=f"draw throughput and latency over time; needs matplotlib: {INSTALL}",
    )
    return parser


def _add_record_size(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--record-size",
        type=record_size,
        default=100,
        metavar="BYTES",
        help=(
            "size of each record, 1 to 32MiB; a cluster accepts up to 1MiB by default (default 100)"
        ),
    )


# --- Amounts and their limits ---


def whole(least: int, most: int) -> Callable[[str], int]:
    """Return a function that parses a whole number in a range."""

    def parse(text: str) -> int:
        if text.isdecimal() and least <= int(text) <= most:
            return int(text)
        raise argparse.ArgumentTypeError(f"must be a number from {least} to {most}, not {text!r}")

    return parse


def real(least: float, most: float) -> Callable[[str], float]:
    """Return a function that parses a number in a range."""

    def parse(text: str) -> float:
        with contextlib.suppress(ValueError):
            if least <= float(text) <= most:
                return float(text)
        raise argparse.ArgumentTypeError(
            f"must be a number from {least:g} to {most:g}, not {text!r}"
        )

    return parse


def batch(text: str) -> int:
    """Parse the number of records in a batch; 0 means that the client groups them."""
    if text == AUTO:
        return 0
    if text.isdecimal() and 1 <= int(text) <= BATCH_MAX:
        return int(text)
    raise argparse.ArgumentTypeError(
        f"must be a number from 1 to {BATCH_MAX}, or {AUTO}, not {text!r}"
    )


def record_size(text: str) -> int:
    value = size(text)
    if value > RECORD_SIZE_MAX:
        raise argparse.ArgumentTypeError(f"must be from 1 to 32MiB, not {text!r}")
    return value


def memory_size(text: str) -> int:
    value = size(text)
    if not MEMORY_SIZE_RANGE[0] <= value <= MEMORY_SIZE_RANGE[1]:
        raise argparse.ArgumentTypeError(f"must be from 1MiB to 1GiB, not {text!r}")
    return value


def picture(text: str) -> str:
    """Parse the path of a picture."""
    if not text.endswith(SUFFIX):
        raise argparse.ArgumentTypeError(f"must end in {SUFFIX}, not {text!r}")
    if not os.path.isdir(os.path.dirname(text) or "."):
        raise argparse.ArgumentTypeError(f"must be in a directory that exists, not {text!r}")
    return text


def load_of(namespace: argparse.Namespace) -> Load:
    """Return the load.  Raises ConfigurationInvalid for flags that do not go together."""
    common: dict[str, Any] = {"topic": namespace.topic or "", "timeout_s": namespace.timeout}
    if namespace.action == "consume":
        return Load(by=namespace.by, start=namespace.start, **common)
    if namespace.create_topic and not namespace.topic:
        problem = "name a topic with --topic; the topic default always exists"
        raise ConfigurationInvalid("--create-topic", problem)
    common["record_size"] = namespace.record_size
    of_action = _latency_load if namespace.action == "latency" else _produce_load
    return of_action(namespace, common)


def _latency_load(namespace: argparse.Namespace, common: dict[str, Any]) -> Load:
    if namespace.of == "tail":
        if namespace.record_size < STAMP.size:
            problem = (
                f"must be at least {STAMP.size} with --of tail: each record carries the id of its "
                "run and its number"
            )
            raise ConfigurationInvalid("--record-size", problem)
        if namespace.callers > 1:
            raise ConfigurationInvalid("--callers", "there is only one with --of tail: use --rate")
    elif namespace.rate is not None:
        problem = (
            "needs --of tail: other loads send the next record when the last one is acknowledged"
        )
        raise ConfigurationInvalid("--rate", problem)
    rate = 200.0 if namespace.rate is None else namespace.rate
    return Load(of=namespace.of, callers=namespace.callers, rate=rate, **common)


def _produce_load(namespace: argparse.Namespace, common: dict[str, Any]) -> Load:
    if namespace.batch and namespace.linger is not None:
        problem = f"needs --batch {AUTO}: the client sends a complete batch immediately"
        raise ConfigurationInvalid("--linger", problem)
    if not namespace.batch and namespace.in_flight is not None:
        problem = f"needs --batch N: with {AUTO}, --memory limits the unacknowledged records"
        raise ConfigurationInvalid("--in-flight", problem)
    frames_size = namespace.batch * (namespace.record_size + FRAME_COST)
    if namespace.batch > 1 and frames_size > BATCH_SIZE_MAX:
        fitting = max(1, BATCH_SIZE_MAX // (namespace.record_size + FRAME_COST))
        problem = (
            f"a batch has up to 4 MiB: at most {fitting} records of {namespace.record_size} bytes"
        )
        raise ConfigurationInvalid("--batch", problem)
    return Load(
        batch=namespace.batch,
        in_flight=namespace.in_flight or IN_FLIGHT_MAX,
        linger_s=(namespace.linger or 0) / 1000,
        memory_size=namespace.memory,
        **common,
    )


# --- The run ---

LOADS: dict[str, Callable[[Client, Load, LoadSamples], Awaitable[None]]] = {
    "produce": bench_loads.produce,
    "consume": bench_loads.consume,
    "latency": bench_loads.latency,
}


def run(namespace: argparse.Namespace) -> int:
    load = load_of(namespace)
    if namespace.plot:
        require_matplotlib()
    samples = LoadSamples(
        warm_up_s=namespace.warm_up, duration_s=namespace.duration, count=namespace.count
    )
    error: DistlogError | None = None
    is_interrupted = False
    try:
        asyncio.run(measure(namespace, load, samples))
    except KeyboardInterrupt:
        is_interrupted = True
    except DistlogError as failure:
        error = failure
    if len(samples):
        report = report_of(namespace, load, samples, is_interrupted, error)
        print(json.dumps(report) if namespace.json else text_of(report), flush=True)
        if namespace.plot:
            draw(namespace.plot, title_of(report), samples.intervals())
    elif is_interrupted:
        print_error("interrupted before the end of the warm-up")
    elif error is None:
        print_error("nothing was measured: use a longer --duration or a shorter --warm-up")
        return 1
    if error is not None:
        print_error(str(error))
        return 1
    return EXIT_INTERRUPTED if is_interrupted else 0


async def measure(namespace: argparse.Namespace, load: Load, samples: LoadSamples) -> None:
    """Run the load against the cluster."""
    async with connected(namespace, timeout_s=namespace.timeout) as client:
        if namespace.action != "consume" and namespace.create_topic:
            with contextlib.suppress(TopicExists):
                await client.create_topic(namespace.topic)
        samples.durability = await durability_of(client)
        async with progress(samples.so_far):
            await LOADS[namespace.action](client, load, samples)


async def durability_of(client: Client) -> str:
    """Return the durability of the nodes that answer: "fsync", "os", "mixed" or "unknown"."""
    from distlog.client.admin import all_servers

    try:
        servers = await all_servers(client)
    except DistlogError:
        # If the load still runs, the load reports the problem.
        return UNKNOWN
    statuses = await asyncio.gather(*(status_of(client, server) for server in servers))
    found = {
        status.durability for status in statuses if status and not isinstance(status, DistlogError)
    }
    if not found:
        return UNKNOWN
    return found.pop() if len(found) == 1 else MIXED


# --- The report ---


def report_of(
    namespace: argparse.Namespace,
    load: Load,
    samples: LoadSamples,
    is_interrupted: bool,
    error: DistlogError | None,
) -> dict[str, Any]:
    """Return the JSON fields of the report."""
    return {
        "bench": namespace.action,
        "topic": load.topic or "default",
        "settings": settings_of(namespace.action, load),
        "durability": samples.durability,
        "warm_up_s": namespace.warm_up,
        **samples.figures(),
        "latency_of": latency_of(namespace.action, load),
        "interrupted": is_interrupted,
        "error": None if error is None else str(error),
        "intervals": [interval.fields() for interval in samples.intervals()],
    }


def settings_of(action: str, load: Load) -> dict[str, Any]:
    """Return the arguments that influence the figures."""
    if action == "consume":
        return {"by": load.by}
    settings: dict[str, Any] = {"record_size": load.record_size}
    if action == "latency":
        settings["of"] = load.of
        settings.update({"rate": load.rate} if load.of == "tail" else {"callers": load.callers})
    elif load.batch:
        settings.update({"batch": load.batch, "in_flight": load.in_flight})
    else:
        settings.update({"batch": AUTO, "linger_ms": load.linger_s * 1000})
    return settings


def latency_of(action: str, load: Load) -> str:
    """Say between which two moments a latency is measured."""
    if action == "consume":
        if load.by == "records":
            return f"reading up to {bench_loads.READ_RECORDS_PER_SAMPLE} records"
        return "reading a batch"
    if action == "produce":
        what = "a batch" if load.batch else "a record"
        return f"{what}, from handing it to the producer to its acknowledgement"
    return {
        "call": "a call, from its start to its answer",
        "stream": "a record, from handing it to the producer to its acknowledgement",
        "tail": "a record, from handing it to the producer to a consumer receiving it",
    }[load.of]


def title_of(report: dict[str, Any]) -> str:
    """Return one line about the load."""
    settings = ", ".join(
        f"{name.replace('_', ' ')} {value:g}"
        if isinstance(value, float)
        else f"{name.replace('_', ' ')} {value}"
        for name, value in report["settings"].items()
    )
    return f"bench {report['bench']}, topic {report['topic']}: {settings}"


def text_of(report: dict[str, Any]) -> str:
    """Return the report as text."""
    ended = ", interrupted" if report["interrupted"] else ""
    if report["error"] is not None:
        ended = ", then it failed"
    rows = [
        (
            "measured",
            f"{report['duration_s']:.1f} s{ended}, after a warm-up of {report['warm_up_s']:g} s",
        ),
        ("durability", DURABILITIES[report["durability"]]),
        ("records", f"{report['records']:,}"),
        ("records/s", f"{report['records_per_s']:,.0f}"),
        ("MB/s", f"{report['megabytes_per_s']:,.1f}"),
        ("client CPU", f"{report['client_cpu_us_per_record']:,.2f} us a record"),
        ("latency of", f"{report['latency_of']} ({report['samples']:,} samples)"),
    ]
    lines = [title_of(report), *(f"  {name:<11} {text}" for name, text in rows)]
    names = {"p99_9_ms": "p99.9", "max_ms": "greatest"}
    for name, _ in SHARES:
        shown = names.get(name, name.removesuffix("_ms"))
        lines.append(f"  {shown:<11} {report['latency'][name]:,.2f} ms")
    return "\n".join(lines)
