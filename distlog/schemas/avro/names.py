"""Builds one self-contained Avro schema with full names from a schema and its references.

Spellings that mean the same become equal, so the result is also the input of the fingerprint.
"""

from collections.abc import Callable, Iterable
from typing import Any

from distlog.schemas.source import invalid_schema

PRIMITIVES = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
NAMED = ("record", "error", "enum", "fixed")
# The attribute that each complex type must have, and its JSON type.
CONTENTS: dict[str, tuple[str, Any]] = {
    "record": ("fields", list),
    "error": ("fields", list),
    "enum": ("symbols", list),
    "fixed": ("size", int),
    "array": ("items", str | list | dict),
    "map": ("values", str | list | dict),
}
# Converting a decimal takes quadratic time.
DECIMAL_DIGITS_MAX = 10_000


class Names:
    """The named types of a schema.  A referenced type is defined where it is first used."""

    def __init__(self, references: Iterable[Any]) -> None:
        # The resolved definitions, by full name.
        self.types: dict[str, Any] = {}
        # The definitions in the references, each with the namespace around it.
        self._offered: dict[str, tuple[Any, str]] = {}
        for reference in references:
            self._offer(reference, "")

    def invalid_field_names(self, *, with_references: bool) -> list[str]:
        """Return the names of fields that Java's parser refuses."""
        return [
            field["name"]
            for record, schema in self.types.items()
            if schema["type"] == "record" and (with_references or record not in self._offered)
            for field in schema["fields"]
            if not _is_java_name(field["name"])
        ]

    def _offer(self, schema: Any, namespace: str) -> None:
        if isinstance(schema, list):
            for each in schema:
                self._offer(each, namespace)
        elif isinstance(schema, dict):
            if schema.get("type") in NAMED:
                name = _full_name(schema, namespace)
                self._offered[name] = (schema, namespace)
                namespace = name.rpartition(".")[0]
            for attribute in ("type", "fields", "items", "values"):
                self._offer(schema.get(attribute), namespace)

    def resolve(self, schema: Any, namespace: str = "", where: str = "the schema") -> Any:
        """Return the schema with full names, and with the referenced definitions filled in."""
        if isinstance(schema, list):
            if any(isinstance(each, list) for each in schema):
                raise invalid_schema(f"{where} has a union directly in a union")
            return [self.resolve(each, namespace, where) for each in schema]
        if isinstance(schema, str):
            return schema if schema in PRIMITIVES else self._use(schema, namespace, where)
        kind = schema.get("type") if isinstance(schema, dict) else None
        if not isinstance(kind, str):
            raise invalid_schema(f'{where} needs a "type", such as "record" or "string"')
        for attribute in ("precision", "scale"):
            digits = schema.get(attribute)
            if isinstance(digits, int) and abs(digits) > DECIMAL_DIGITS_MAX:
                raise invalid_schema(f"{where} has a {attribute} above {DECIMAL_DIGITS_MAX}")
        # fastavro skips its checks for a schema that has fastavro's private attributes.
        schema = {name: value for name, value in schema.items() if not name.startswith("__")}
        if kind in PRIMITIVES:
            return schema if len(schema) > 1 else kind
        if kind not in CONTENTS:
            return self._use(kind, namespace, where)
        attribute, expected = CONTENTS[kind]
        if not isinstance(schema.get(attribute), expected):
            raise invalid_schema(f'the {kind} in {where} needs valid "{attribute}"')
        if kind in NAMED:
            return self._define(schema, namespace)
        return schema | {attribute: self.resolve(schema[attribute], namespace, where)}

    def _use(self, name: str, namespace: str, where: str) -> Any:
        for full in (_qualified(name, namespace), name):
            if full in self.types:
                return full
            if full in self._offered:
                return self.resolve(*self._offered[full], where)
        raise invalid_schema(
            f"{where} has the unknown type {name!r}: define it first, or add a reference"
        )

    def _define(self, schema: dict[str, Any], namespace: str) -> Any:
        name = _full_name(schema, namespace)
        if name in self.types:
            if name in self._offered:
                return name
            raise invalid_schema(f"the type {name} is defined twice")
        inner = name.rpartition(".")[0]
        schema.pop("namespace", None)
        self.types[name] = schema
        schema["name"] = name
        if namespace and not inner:
            schema["namespace"] = ""
        if "aliases" in schema:
            schema["aliases"] = [_qualified(each, inner) for each in _aliases(schema, name)]
        if schema["type"] == "fixed" and not 0 <= schema["size"] < 1 << 31:
            raise invalid_schema(f"{name} cannot have the size {schema['size']}")
        if schema["type"] in ("record", "error"):
            schema["type"] = "record"
            schema["fields"] = [self._field(each, name) for each in schema["fields"]]
        return schema

    def _field(self, field: Any, record: str) -> dict[str, Any]:
        if not isinstance(field, dict) or not isinstance(field.get("name"), str):
            raise invalid_schema(f'each field of {record} needs a "name" and a "type"')
        where = f"{record}.{field['name']}"
        _aliases(field, where)
        return field | {"type": self.resolve(field.get("type"), record.rpartition(".")[0], where)}


def _full_name(schema: dict[str, Any], namespace: str) -> str:
    name = schema.get("name")
    namespace = schema.get("namespace", namespace) or ""
    if not isinstance(name, str) or not isinstance(namespace, str):
        raise invalid_schema(f'each {schema["type"]} needs a "name"')
    full = _qualified(name, namespace)
    if full in (*PRIMITIVES, *CONTENTS, "union", ""):
        raise invalid_schema(f"{full!r} cannot be the name of a type")
    return full


def _is_java_name(name: str) -> bool:
    """Tell whether Java accepts a name.

    Unlike the specification, Java accepts the letters and digits of any script up to U+FFFF.
    """
    if not name or name[0].isdecimal() or max(name) > "\uffff":
        return False
    return all(each.isalpha() or each.isdecimal() or each == "_" for each in name)


def _qualified(name: str, namespace: str) -> str:
    return name.removeprefix(".") if "." in name or not namespace else f"{namespace}.{name}"


def _aliases(schema: dict[str, Any], where: str) -> list[str]:
    aliases = schema.get("aliases", [])
    if not isinstance(aliases, list) or not all(isinstance(each, str) for each in aliases):
        raise invalid_schema(f"the aliases of {where} must be a list of names")
    return aliases


def rewritten(schema: Any, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Any:
    """Return a copy of a resolved schema, with `change` applied to each type that is an object."""
    if isinstance(schema, list):
        return [rewritten(each, change) for each in schema]
    if isinstance(schema, str):
        return schema
    schema = change(dict(schema))
    if schema["type"] == "record":
        schema["fields"] = [f | {"type": rewritten(f["type"], change)} for f in schema["fields"]]
    elif schema["type"] in ("array", "map"):
        attribute = CONTENTS[schema["type"]][0]
        schema[attribute] = rewritten(schema[attribute], change)
    return schema


def kind_of(schema: Any) -> str:
    """Return the type of a definition, such as `record`, `union` or `int`."""
    if isinstance(schema, dict):
        return str(schema["type"])
    return "union" if isinstance(schema, list) else str(schema)


def branch_name(schema: Any) -> str:
    """Return the name of a type in a union: the full name of a named type, or else the kind."""
    return str(schema["name"]) if kind_of(schema) in NAMED else kind_of(schema)
