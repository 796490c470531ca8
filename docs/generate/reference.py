"""Write the pages of settings, limits and errors in the manual: `make reference`."""

import importlib
import inspect
import math
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import grpc

from distlog.api import status
from distlog.client.transport.attempts import READ_ELSEWHERE, RETRIED
from distlog.errors import (
    DistlogError,
    GroupRebalancing,
    LeadershipNotTransferred,
    all_errors,
)
from distlog.node.config import SETTINGS, Setting
from distlog.node.config.variables import LISTED
from distlog.server.kafka.wire import error_codes

DOCS = Path(__file__).parents[1]
# The page of limits, with the place of each limit in the code instead of its value.
LIMITS = Path(__file__).with_name("limits.template.md")
LIMIT = re.compile(r"\{([\w.]+)\}")
SCRIPTS = DOCS.parent / "distlog" / "server" / "http" / "page"
# These limits count records, although their names say "size".
COUNTS = {"page.browse.TAIL_SIZE"}
# The first setting of each chapter, in the order of distlog/node/config/table.py.
CHAPTERS = {
    "node_id": "The node and its addresses",
    "peers": "The members of the cluster",
    "discovery": "Discovery",
    "insecure": "Certificates and passwords",
    "record_size_max": "Replication and disks",
    "acl_policy": "Authorization and the audit log",
    "log_level": "The log of the process",
}
# The client does not retry these, but a later attempt can succeed without any change.
SUCCEED_LATER = (GroupRebalancing, LeadershipNotTransferred)
SETTINGS_HEAD = """\
# Settings of a node

Each setting of `distlog serve` is a flag, an environment variable and a key of the TOML file that
`--config` (or `DISTLOG_CONFIG`) specifies. The flag gives the other two names: `--data-dir` is the
variable `DISTLOG_DATA_DIR` and the key `data_dir`. A flag overrides a variable, and a variable
overrides the file.

<!-- `make reference` writes this page from `distlog/node/config/table.py`. -->

Sizes are bytes, or a number with `KiB`, `MiB` or `GiB`. Names that end with `-s` are seconds."""
VARIABLES_HEAD = """
## Other variables

Beside the settings, only these variables change a node. It hides the other variables of its
libraries, such as gRPC and NumPy, and logs their names. This does not apply to
[a log inside your program](../use/client.md#run-without-a-server).

| variable | is for |
|---|---|"""
TREE_HEAD = """\
# Errors

Python programs get these errors as classes of `distlog.errors`, with the details as fields.
`except` also catches the classes that are indented below the one that it specifies:
"""
ANSWERS_HEAD = """
Each class has a *reason*, such as `NO_LEADER` for `NoLeader`, which is its heading below.
Plain gRPC clients find the reason and the fields in a `google.rpc.ErrorInfo` of the domain
`distlog`, and in [text trailers](grpc.md#errors).

Texts may change. To tell errors of one class apart, use the field `cause`, which some errors of
`InvalidRequest` and `UpgradeNeeded` have. The module `distlog.errors.causes` lists its values.

<!-- `make reference` writes this page from `distlog/errors/__init__.py` and
`distlog/server/kafka/wire/error_codes.py`. -->

## Answers of a node

*Retry* says whether the same request can succeed later without a change. distlog's own client
retries most of these requests until its timeout. Where an entry has several Kafka errors, the kind
of request decides which one the client gets."""
OTHERS_HEAD = """
## Errors of clients, commands and starting nodes

No node answers with these. The client raises them, a command prints them, or a node logs them and
stops."""


def settings_page() -> Iterator[str]:
    """Yield the lines of docs/operate/settings.md."""
    yield SETTINGS_HEAD
    for setting in SETTINGS:
        if setting.name in CHAPTERS:
            yield from (
                "",
                f"## {CHAPTERS[setting.name]}",
                "",
                "| flag | default | meaning |",
                "|---|---|---|",
            )
        yield setting_row(setting)
    yield VARIABLES_HEAD
    for patterns, meaning in LISTED.items():
        yield f"| `{'`, `'.join(patterns.split())}` | {meaning} |"


def setting_row(setting: Setting) -> str:
    limits = setting.limits_text().replace("from", "From", 1)
    default = setting.default_text
    if setting.derived:
        # A derived default is prose, not a value.
        shown = cell(default)
    elif default:
        shown = f"`{default}`"
    else:
        shown = "none"
    meaning = f"{setting.help[0].upper()}{setting.help[1:]}." + (f" {limits}." if limits else "")
    return f"| `{setting.flag}` | {shown} | {cell(meaning)} |"


def errors_page() -> Iterator[str]:
    """Yield the lines of docs/use/errors.md."""
    answered = [each for each in all_errors() if each in status.CODES or kafka_names(each)]
    yield TREE_HEAD
    yield from error_tree()
    yield ANSWERS_HEAD
    for error in answered:
        code = status.CODES.get(error, grpc.StatusCode.INTERNAL).name
        kafka = f" Kafka: {kafka_names(error)}." if kafka_names(error) else ""
        yield error_section(error)
        yield "\n" + wrapped(f"Retry: {repeats(error)}. gRPC: `{code}`.{kafka}")
    yield OTHERS_HEAD
    for error in all_errors():
        if error not in answered:
            yield error_section(error)


def error_tree() -> Iterator[str]:
    """Yield the classes that have subclasses as a nested list, and then all others in one item."""
    children = sorted(subclasses_of(DistlogError), key=lambda error: error.__name__)
    yield "- `DistlogError`"
    for error in filter(subclasses_of, children):
        yield from error_branch(error, "  ")
    leaves = [error_link(error) for error in children if not subclasses_of(error)]
    yield wrapped(f"  - without subclasses: {', '.join(leaves)}", indent="    ")


def error_branch(error: type[DistlogError], indent: str) -> Iterator[str]:
    yield f"{indent}- {error_link(error)}"
    for subclass in subclasses_of(error):
        yield from error_branch(subclass, f"{indent}  ")


def subclasses_of(parent: type[DistlogError]) -> list[type[DistlogError]]:
    return [error for error in all_errors() if parent in error.__bases__]


def error_link(error: type[DistlogError]) -> str:
    return f"[{error.__name__}](#{error.reason.lower()})"


def error_section(error: type[DistlogError]) -> str:
    return f"\n### {error.reason}\n\n{wrapped(meaning_of(error))}"


def wrapped(text: str, indent: str = "") -> str:
    return textwrap.fill(text, 100, subsequent_indent=indent, break_on_hyphens=False)


def kafka_names(error: type[DistlogError]) -> str:
    """Return the Kafka errors for this error, the topic's first."""
    example = error.from_metadata({})
    codes = (
        error_codes.code_of(example),
        error_codes.controller_code_of(example),
        error_codes.coordinator_code_of(example),
        error_codes.group_code_of(example),
    )
    names = dict.fromkeys(code.name for code in codes if code.name != "UNKNOWN_SERVER_ERROR")
    return ", ".join(f"`{name}`" for name in names)


def repeats(error: type[DistlogError]) -> str:
    if issubclass(error, RETRIED) or error in SUCCEED_LATER:
        return "yes"
    return "at another node" if error in READ_ELSEWHERE else "no"


def meaning_of(error: type[DistlogError]) -> str:
    meaning = (inspect.getdoc(error) or "").partition("\nAttributes:")[0]
    return " ".join(meaning.split())


def limits_page() -> list[str]:
    """Return the lines of docs/operate/limits.md."""
    text = LIMIT.sub(lambda found: shown(found[1], value_of(found[1])), LIMITS.read_text("utf-8"))
    return text.splitlines()


def value_of(where: str) -> Any:
    """Return the value at a dotted path below distlog.

    A class stands for its default instance, and `page.FILE.NAME` for a constant of the console.
    """
    names = where.split(".")
    if names[0] == "page":
        return script_constant(names[1], names[2])
    for count in range(len(names) - 1, 0, -1):
        try:
            found: Any = importlib.import_module("distlog." + ".".join(names[:count]))
        except ModuleNotFoundError:
            continue
        for name in names[count:]:
            found = getattr(found, name)
            found = found() if isinstance(found, type) else found
        return found
    raise AssertionError(f"there is no {where}")


def script_constant(file: str, name: str) -> int:
    """Return a constant of the console's JavaScript: a whole number, or a product of some."""
    script = (SCRIPTS / f"{file}.js").read_text("utf-8")
    found = re.search(rf"\bconst {name} = ([\d_ *]+);", script)
    assert found, f"{file}.js has no number {name}"
    return math.prod(int(factor) for factor in found[1].split("*"))


def shown(where: str, value: float) -> str:
    """Return a limit as the page writes it, by the unit that its name ends with."""
    name = where.rpartition(".")[2].lower()
    if name.endswith("_s"):
        return f"{value:g} s"
    if name.endswith("_ms"):
        return f"{value / 60_000:g} minutes"
    if "size" in name and where not in COUNTS:
        size = int(value)
        unit, text = (1 << 20, "MiB") if size % (1 << 20) == 0 else (1 << 10, "KiB")
        return f"{size:,} bytes" if size % unit else f"{size // unit} {text}"
    if name.endswith("_ms_max"):
        hours = value / 3_600_000
        return f"{hours / 24:g} days" if hours > 24 else f"{hours:g} h"
    return f"{value:,}"


def cell(text: str) -> str:
    return text.replace("|", "\\|")


PAGES: dict[Path, Callable[[], Iterable[str]]] = {
    DOCS / "operate" / "settings.md": settings_page,
    DOCS / "operate" / "limits.md": limits_page,
    DOCS / "use" / "errors.md": errors_page,
}


if __name__ == "__main__":
    for path, lines in PAGES.items():
        path.write_text("\n".join(lines()) + "\n", "utf-8")
