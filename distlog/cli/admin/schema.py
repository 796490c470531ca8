"""List, show, register, check and import the schemas of the registry.

The values of a topic use the schema subject TOPIC-value, and its keys TOPIC-key. A schema is Avro,
Protobuf or JSON Schema.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from distlog.base.display import count_text, printable
from distlog.base.texts import decode_text
from distlog.cli.common.arguments import add_action, count
from distlog.cli.common.connecting import ActionResult, print_action
from distlog.cli.common.terminal import print_error, print_warning, table
from distlog.errors import ConfigurationInvalid
from distlog.schemas.source import AVRO, JSON, PROTOBUF, SCHEMA_SIZE_MAX, TYPES

if TYPE_CHECKING:
    from distlog.cli.admin.source_registry import SourceRegistry
    from distlog.client import Client, SchemaVersion

EXAMPLES = (
    "distlog schema register orders-value order.avsc",
    "distlog schema check orders-value order.avsc     # exit code 1 if it is incompatible",
    "distlog schema show orders-value",
    "distlog schema import http://registry:8081",
)
SUFFIXES = {".avsc": AVRO, ".proto": PROTOBUF}
# Keys at the top of a schema that show its format.
AVRO_KEYS = {"fields", "symbols", "logicalType"}
JSON_SCHEMA_KEYS = {"$schema", "$ref", "properties", "oneOf", "anyOf", "allOf"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(dest="command", required=True, metavar="ACTION")
    add_action(actions, "list", "show the schema subjects", "distlog schema list")
    show = add_action(actions, "show", "print a schema", EXAMPLES[2], "distlog schema show --id 7")
    show.add_argument(
        "subject", nargs="?", default="", metavar="SUBJECT", help="the schema subject"
    )
    show.add_argument(
        "--version", type=count, default=0, metavar="N", help="its version (default: the latest)"
    )
    show.add_argument(
        "--id",
        type=count,
        default=0,
        metavar="N",
        help="the id of a schema, instead of a schema subject",
    )
    for each in (
        add_action(actions, "register", "add a version to a schema subject", EXAMPLES[0]),
        add_action(
            actions, "check", "say whether a schema subject would accept a schema", EXAMPLES[1]
        ),
    ):
        each.add_argument("subject", metavar="SUBJECT", help="the schema subject")
        each.add_argument("file", metavar="FILE", help="the schema; - for standard input")
        each.add_argument(
            "--type",
            type=str.upper,
            choices=TYPES,
            help="its format (default: by its name and content)",
        )
        each.add_argument(
            "--reference",
            action="append",
            type=reference,
            default=[],
            metavar="NAME=SUBJECT[:VERSION]",
            help=(
                "an Avro type, a Protobuf import or a $ref that another schema subject defines; "
                "can be given several times"
            ),
        )
    example = "distlog schema configure orders-value --compatibility FULL_TRANSITIVE"
    configure = add_action(actions, "configure", "set the compatibility level", example)
    configure.add_argument(
        "subject",
        nargs="?",
        default="",
        metavar="SUBJECT",
        help="the schema subject (default: the default of all)",
    )
    configure.add_argument(
        "--compatibility",
        type=str.upper,
        required=True,
        metavar="LEVEL",
        help="NONE, BACKWARD, FORWARD, FULL, or one of the last three with _TRANSITIVE",
    )
    importing = add_action(actions, "import", "copy another registry with its ids", EXAMPLES[3])
    importing.add_argument(
        "url",
        metavar="URL",
        help="a registry with Confluent's API; SSL_CERT_FILE specifies a private CA",
    )
    add_source_arguments(importing)


def add_source_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags for reading another registry."""
    parser.add_argument(
        "--source-login-file",
        metavar="FILE",
        help="a file with USER:PASSWORD or a bearer token for that registry",
    )
    parser.add_argument(
        "--source-list-is-complete",
        action="store_true",
        help="confirm that a registry which lists exactly 1,000 subjects has no more",
    )


def reference(text: str) -> tuple[str, str, int]:
    """Parse the name, subject and version of a reference.  The version -1 is the latest."""
    if found := re.fullmatch(r"(.+)=(.+?)(?::([0-9]{1,9}))?", text):
        return found[1], found[2], int(found[3] or -1)
    raise argparse.ArgumentTypeError(f"must be NAME=SUBJECT or NAME=SUBJECT:VERSION, not {text!r}")


def run(namespace: argparse.Namespace) -> int:
    return asyncio.run(act(namespace))


async def act(namespace: argparse.Namespace) -> int:
    """Run the action, print its result, and return the exit code."""
    if namespace.command == "show":
        if bool(namespace.subject) == bool(namespace.id):
            raise ConfigurationInvalid(
                "distlog schema show", "specify either a schema subject or --id"
            )
        if max(namespace.id, namespace.version) >= 1 << 31:
            raise ConfigurationInvalid("distlog schema show", "ids and versions are below 2**31")
    if namespace.command in ("register", "check"):
        namespace.text = text_of(namespace.file)
    problems: list[str] = []

    async def action(client: Client, namespace: argparse.Namespace) -> ActionResult:
        fields, text = await ACTIONS[namespace.command](client, namespace)
        problems.extend(fields.get("problems", ()))
        return fields, text

    await print_action(namespace, action)
    if not namespace.json:
        for problem in problems:
            print_error(printable(problem))
    return 1 if problems else 0


async def list_subjects(client: Client, namespace: argparse.Namespace) -> ActionResult:
    subjects = [each for each in await client.list_schemas() if each.versions]
    rows = []
    for subject in subjects:
        latest = max(subject.versions)
        numbers = len(subject.versions), latest, subject.versions[latest]
        rows.append(
            (printable(subject.name), *map(str, numbers), subject.compatibility, subject.mode)
        )
    text = table(("SUBJECT", "VERSIONS", "LATEST", "ID", "COMPATIBILITY", "MODE"), rows)
    return {"subjects": list(map(asdict, subjects))}, text if rows else "# there are no schemas"


async def show_schema(client: Client, namespace: argparse.Namespace) -> ActionResult:
    found = await client.get_schema(namespace.subject, namespace.version, schema_id=namespace.id)
    text = found.text
    if found.schema_type != PROTOBUF:
        text = json.dumps(json.loads(text), indent=2, ensure_ascii=False)
    return fields_of(found), "".join(map(_escaped, text.rstrip()))


def _escaped(character: str) -> str:
    """Escape a character that could control the terminal.

    The strings of all formats accept JSON's escapes, so the output can be registered again.
    """
    if character.isprintable() or character in "\n\t":
        return character
    return json.dumps(character)[1:-1]


async def configure_subject(client: Client, namespace: argparse.Namespace) -> ActionResult:
    await client.configure_schemas(namespace.subject, compatibility=namespace.compatibility)
    subject = await client.describe_schemas(namespace.subject)
    text = (
        f"{printable(subject.name) or 'the default'} has the compatibility level "
        f"{subject.compatibility}"
    )
    return asdict(subject), text


async def import_registry(client: Client, namespace: argparse.Namespace) -> ActionResult:
    from distlog.cli.admin.schema_import import import_schemas

    source = source_registry(namespace, namespace.url, namespace.timeout)
    result = await import_schemas(client, source)
    if not namespace.json:
        for warning in result.warnings:
            print_warning(printable(warning))
    versions = count_text(result.imported, "version")
    text = f"imported {versions}; {result.present:,} were here already"
    return asdict(result), "\n".join([*map(printable, result.notes), text])


def source_registry(namespace: argparse.Namespace, url: str, timeout_s: float) -> SourceRegistry:
    """Return the reader of a registry, with the flags of `add_source_arguments`."""
    from distlog.cli.admin.source_registry import SourceRegistry

    path = namespace.source_login_file
    login = text_of(path).strip() if path else ""
    return SourceRegistry(url, login, timeout_s, is_list_complete=namespace.source_list_is_complete)


async def register_or_check(client: Client, namespace: argparse.Namespace) -> ActionResult:
    from distlog.client import SchemaReference

    subject = namespace.subject
    text = namespace.text
    options: dict[str, Any] = {
        "schema_type": namespace.type or type_of(namespace.file, text),
        "references": [SchemaReference(*each) for each in namespace.reference],
    }
    if namespace.command == "register":
        found = await client.register_schema(subject, text, **options)
        result = f"version {found.version} of {printable(subject)} has the id {found.schema_id}"
        return fields_of(found), result
    problems = await client.check_schema(subject, text, **options)
    verdict = "incompatible" if problems else "compatible"
    fields = {"is_compatible": not problems, "problems": problems}
    return fields, f"the schema is {verdict} with {printable(subject)}"


ACTIONS = {
    "list": list_subjects,
    "show": show_schema,
    "register": register_or_check,
    "check": register_or_check,
    "configure": configure_subject,
    "import": import_registry,
}


def fields_of(version: SchemaVersion) -> dict[str, Any]:
    fields = asdict(replace(version, dependencies=()))
    del fields["descriptor"], fields["dependencies"]
    return fields


def text_of(path: str) -> str:
    """Return the text of a file, in any of the encodings that editors save."""
    # UTF-16 takes two bytes for a character.
    size_max = 2 * SCHEMA_SIZE_MAX + 2
    with sys.stdin.buffer if path == "-" else Path(path).open("rb") as file:
        data = file.read(size_max + 1)
    try:
        if len(data) > size_max:
            raise ValueError(f"a schema has at most {SCHEMA_SIZE_MAX} bytes")
        return decode_text(data)
    except ValueError as error:
        raise ConfigurationInvalid(path, str(error)) from None


def type_of(path: str, text: str) -> str:
    """Return the format of a schema.

    Raises SchemaInvalid for broken JSON, and ConfigurationInvalid if it fits two formats.
    """
    from distlog.schemas.json_values import load_schema, without_comments

    if known := SUFFIXES.get(Path(path).suffix.lower()):
        return known
    if not without_comments(text).lstrip().startswith(("{", "[", '"')):
        return PROTOBUF
    document = load_schema(text)
    if not isinstance(document, dict):
        return AVRO
    if document.keys() & AVRO_KEYS:
        return JSON if "$schema" in document else AVRO
    if document.get("type") == "object" or document.keys() & JSON_SCHEMA_KEYS:
        return JSON
    raise ConfigurationInvalid("--type", "the file may be Avro or JSON Schema: say AVRO or JSON")
