"""The public names of the Python API, with their signatures and docstrings.

The site's reference, the check of the docstrings, and docs/reference/api.txt all come from this
list.  `make api` writes that file.

A member of a public class is public unless its name begins with an underscore or is in INTERNAL.
"""

import ast
import dataclasses
import inspect
import re
import sys
import typing
from annotationlib import Format
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import distlog
from distlog import errors, testing, testing_plugin
from distlog.client.producing.producer import ProducerOpening
from distlog.client.tables.changes import Changes
from distlog.client.tls import tls_credentials
from distlog.node.embedded import OpenLog

RECORDED = Path(__file__).parents[1] / "reference" / "api.txt"
# Members that only other parts of distlog use, by the class that defines them.
INTERNAL = {
    "Batch": {
        "count_records",
        "decode_from",
        "decode_singly",
        "from_offset",
        "is_gap",
        "of_several",
        "rows_in",
        "times_ms",
        "within",
    },
    "Changes": {"add", "end", "wait"},
    "Client": {"needs_group_thread"},
    "Confirmation": {"end", "outcome"},
    "Consumer": {
        "arrivals",
        "check_complete",
        "cut_off",
        "forked",
        "wait",
    },
    "DistlogError": {"text"},
    "Encoder": {"schema"},
    "EncodingMethods": {"schema_cache"},
    "Job": {
        "confirmation",
        "held_retry",
        "id",
        "interrupt",
        "is_in_handler",
        "is_sent_back",
        "is_taken",
        "is_trial",
        "loops",
        "orphans",
        "seen",
        "serial",
        "shard",
        "was_lost",
    },
    "Producer": {"admission", "pipeline", "session"},
}
# Parameters that only distlog passes.  `*given` holds the positional arguments of overloads.
INTERNAL_PARAMETERS = {"self", "cls", "given"}
# Special methods with results and errors of their own.  A class's docstring explains the others.
SPECIAL = {"__anext__", "__call__", "__next__"}
# The classes that programs construct.  They get all others from calls.
CONSTRUCTED = {
    "Client",
    "Cluster",
    "NewRecord",
    "Rule",
    "SchemaReference",
    "SyncClient",
    "TopicPartition",
}
# An item of a docstring's section: "name (type): text", with indented further lines.
ITEM = re.compile(r"^    (\w[\w, ]*?)(?: \((.*?)\))?:(.*(?:\n        .*)*)", re.M)


@dataclass(frozen=True)
class PublicName:
    """A class, a function or a value, or a member of a class."""

    # The dotted name under which programs find it.
    path: str
    # The name of Sphinx's directive, such as "class" or "method".
    kind: str
    doc: str
    # One for each overload; none unless programs call it.
    signatures: tuple[inspect.Signature, ...] = ()
    # The type of a value, or the base class of an error.
    type: str = ""
    is_async: bool = False
    members: tuple[PublicName, ...] = ()

    @property
    def name(self) -> str:
        return self.path.rpartition(".")[2]


class Code(str):
    """An annotation or a default, which a signature prints without quotes."""

    __repr__ = str.__str__


@cache
def public_names() -> list[PublicName]:
    """Return the names of `distlog`, `distlog.errors` and `distlog.testing`, and the fixtures."""
    found = {f"distlog.{name}": getattr(distlog, name) for name in (*distlog.__all__, "open")}
    for each in tls_credentials, Changes, OpenLog, ProducerOpening:
        found[f"{each.__module__}.{each.__name__}"] = each
    for each in errors.DistlogError, *errors.all_errors(), errors.all_errors:
        found[f"distlog.errors.{each.__name__}"] = each
    for name in testing.__all__:
        found[f"distlog.testing.{name}"] = getattr(testing, name)
    fixtures = [
        PublicName(f"distlog.testing_plugin.{name}", "data", inspect.getdoc(fixture) or "")
        for name, fixture in vars(testing_plugin).items()
        if name.startswith("distlog")
    ]
    return [described(path, value) for path, value in found.items()] + fixtures


def described(path: str, value: Any) -> PublicName:
    if inspect.isfunction(value):
        return function_of(path, "function", value)
    if inspect.isclass(value):
        return class_of(path, value)
    _, doc = items_of(distlog.__doc__, "Attributes").get(path.rpartition(".")[2], ("", ""))
    shown = value if typing.get_origin(value) else type(value).__base__
    return PublicName(path, "data", doc, type=type_text(shown, distlog.__name__))


def function_of(path: str, kind: str, function: Any) -> PublicName:
    signatures = tuple(map(signature_of, typing.get_overloads(function) or [function]))
    is_async = inspect.iscoroutinefunction(function)
    return PublicName(path, kind, own_doc(function), signatures, is_async=is_async)


def class_of(path: str, value: type) -> PublicName:
    members = {}
    is_error = issubclass(value, Exception)
    # An error names its base class.  Other classes show the inherited members as their own.
    for owner in [value] if is_error else value.__mro__:
        if owner.__module__.startswith("distlog"):
            for each in members_of(path, owner):
                members.setdefault(each.name, each)
    ordered = tuple(sorted(members.values(), key=lambda each: bool(each.signatures)))
    doc = own_doc(value).partition("\n\nAttributes:")[0]
    if is_error:
        return PublicName(path, "exception", doc, type=value.__base__.__name__, members=ordered)
    if value.__name__ not in CONSTRUCTED:
        return PublicName(path, "class", doc, members=ordered)
    if not inspect.get_annotations(value):
        doc += "\n\n" + own_doc(value.__init__)
    signature = signature_of(value).replace(return_annotation=inspect.Signature.empty)
    return PublicName(path, "class", doc, (signature,), members=ordered)


def members_of(path: str, owner: type) -> Iterator[PublicName]:
    """Yield the public members that a class defines itself."""

    def is_public(name: str) -> bool:
        is_internal = name.startswith("_") or name in INTERNAL.get(owner.__name__, ())
        return name in SPECIAL or not is_internal

    documented = items_of(own_doc(owner), "Attributes")
    annotations = inspect.get_annotations(owner)
    for name in filter(is_public, annotations or assigned_names(owner)):
        stated, doc = documented.get(name, ("", ""))
        kind = type_text(annotations.get(name, stated), owner.__module__)
        yield PublicName(f"{path}.{name}", "attribute", doc, type=kind)
    for name in filter(is_public, vars(owner)):
        value = getattr(owner, name)
        if isinstance(value, property):
            result = signature_of(value.fget).return_annotation
            yield PublicName(f"{path}.{name}", "property", own_doc(value), type=result)
        elif inspect.isroutine(value):
            kind = "classmethod" if inspect.ismethod(value) else "method"
            yield function_of(f"{path}.{name}", kind, value)


def assigned_names(owner: type) -> list[str]:
    """Return the attributes that a class's own `__init__` sets."""
    if dataclasses.is_dataclass(owner) or "__init__" not in vars(owner):
        return []
    tree = ast.parse(inspect.getsource(owner.__init__).lstrip())
    return [
        node.attr
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    ]


def signature_of(function: Any) -> inspect.Signature:
    """Return a signature as a caller sees it."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parameters = [
        each.replace(annotation=type_text(each.annotation, function.__module__))
        for each in signature.parameters.values()
        if each.name not in INTERNAL_PARAMETERS
    ]
    result = type_text(signature.return_annotation, function.__module__)
    if hasattr(function, "__wrapped__"):
        # `contextmanager` keeps the annotation of its generator.
        result = Code(result.replace("Iterator", "AbstractContextManager"))
    return signature.replace(parameters=parameters, return_annotation=result)


def type_text(annotation: Any, module: str) -> Code:
    """Return an annotation without the aliases of `module`, which a reader cannot look up."""

    def plain(value: Any) -> str:
        return re.sub(r"\b(\w+\.)+", "", inspect.formatannotation(value))

    def expanded(name: re.Match[str]) -> str:
        value = vars(sys.modules[module]).get(name[0])
        return plain(value) if typing.get_args(value) else name[0]

    annotation = getattr(annotation, "__forward_arg__", annotation)
    if not isinstance(annotation, str):
        return Code(plain(annotation))
    return Code(re.sub(r"\w+", expanded, annotation))


def own_doc(value: Any) -> str:
    """Return a docstring, but none that is inherited, or that Python made up for a dataclass."""
    doc = inspect.cleandoc(value.__doc__ or "")
    return "" if inspect.isclass(value) and doc.startswith(f"{value.__name__}(") else doc


def items_of(doc: str, section: str) -> dict[str, tuple[str, str]]:
    """Return the type and the text of each item of a section such as "Args", by name."""
    body = doc.partition(f"\n{section}:\n")[2].partition("\n\n")[0]
    return {name: (kind, " ".join(text.split())) for name, kind, text in ITEM.findall(body)}


def recorded_text() -> str:
    """Return the contents of docs/reference/api.txt."""
    lines = ["# The public Python API.  `make api` writes this file, and `make check` compares it."]
    for public in public_names():
        lines.append("")
        for each in public, *public.members:
            head = f"{'async ' if each.is_async else ''}{each.kind} {each.path}"
            lines.extend(f"{head}{signature}" for signature in each.signatures)
            if not each.signatures:
                lines.append(f"{head}: {each.type}" if each.type else head)
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    RECORDED.write_text(recorded_text(), "utf-8")
