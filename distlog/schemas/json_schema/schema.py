"""A parsed JSON Schema, which reads and writes payloads."""

import re
from contextlib import suppress
from typing import Any
from urllib.parse import urljoin

from jsonschema.exceptions import best_match
from referencing import Registry
from referencing.exceptions import Unresolvable

from distlog.errors import SchemaInvalid, SchemaMismatch
from distlog.schemas.json_schema.compatibility import compare
from distlog.schemas.json_schema.parts import DRAFTS, OLD_DRAFTS, Part
from distlog.schemas.json_values import (
    TOO_DEEP,
    LongNumber,
    compact,
    json_text,
    load_json,
    load_schema,
    to_json,
    with_long_numbers_as,
)
from distlog.schemas.source import (
    JSON,
    Incompatibility,
    SchemaSource,
    fingerprint_of,
    invalid_schema,
    shortened,
)


class JsonSchema:
    """Implements `Schema`."""

    type = JSON
    descriptor = b""

    def __init__(self, source: SchemaSource, lenient: bool) -> None:
        document = load_schema(source.text)
        referenced = {each.name: load_schema(each.text) for each in source.references}
        self.text = compact(document)
        self.fingerprint = fingerprint_of(JSON, compact([document, referenced], sort_keys=True))
        try:
            draft = _draft_of(document, lenient)
            root = DRAFTS[draft].create_resource(document)
            # This registry cannot retrieve anything.
            registry: Any = Registry()
            for name, each in referenced.items():
                resource = DRAFTS[_draft_of(each, lenient=True)].create_resource(each)
                registry = registry.with_resources(
                    (uri, resource) for uri in (name, urljoin(root.id() or "", name))
                )
            registry = registry.with_resource(root.id() or "", root).crawl()
            self._validator = draft(document, registry=registry)
            self.root = Part(document, self._validator, registry.resolver(root.id() or ""))
            if not lenient:
                _check_references(self.root)
        except SchemaInvalid, RecursionError:
            raise
        except Exception as error:
            raise invalid_schema(error) from None

    def read(self, payload: bytes) -> Any:
        return self.decode(payload)

    def decode(self, payload: bytes) -> Any:
        try:
            return to_json(load_json(payload))
        except RecursionError:
            raise SchemaMismatch("value", TOO_DEEP) from None
        except ValueError as error:
            raise SchemaMismatch("value", shortened(f"it is not JSON ({error})")) from None

    def encode(self, value: Any, message: str = "") -> bytes:
        try:
            value = to_json(value)
            error = best_match(self._validator.iter_errors(with_long_numbers_as(_validated, value)))
            if error is None:
                return json_text(value, (",", ":")).encode()
        except SchemaMismatch:
            raise
        except Exception as failure:
            raise SchemaMismatch(
                "value", shortened(f"it cannot be validated ({failure})")
            ) from None
        path = "".join(f"[{p}]" if isinstance(p, int) else f".{p}" for p in error.absolute_path)
        raise SchemaMismatch(shortened(path.removeprefix(".") or "value"), shortened(error.message))

    def incompatibilities(self, writer: JsonSchema) -> list[Incompatibility]:
        return compare(self.root, writer.root)


def _validated(number: LongNumber) -> float | LongNumber:
    """Return the number to validate in place of a `LongNumber`.

    That is usually the nearest float, because the numbers in the schema are floats.
    """
    nearest = float(number)
    # A fraction must not pass for an integer.
    return number if nearest.is_integer() and number != number.to_integral_value() else nearest


def _draft_of(document: Any, lenient: bool) -> Any:
    """Return the class that validates values of a schema."""
    if not isinstance(document, dict | bool):
        raise invalid_schema("a JSON Schema is an object")
    named = _bare(document.get("$schema") if isinstance(document, dict) else "")
    drafts = [each for each in DRAFTS if _bare(each.META_SCHEMA["$schema"]) == named]
    if not drafts:
        drafts = list(DRAFTS)
    if len(drafts) > 1 and '"dependencies":' in compact(document):
        # Later drafts would silently ignore this keyword.
        drafts.sort(key=lambda each: each not in OLD_DRAFTS)
    if lenient and len(drafts) == 1:
        return drafts[0]
    errors = []
    for draft in drafts:
        # `check_schema` would also check formats, and refuse the patterns of other languages that
        # Python lacks.  And `best_match` fails on the errors of `check_schema`.
        error = next(draft(draft.META_SCHEMA).iter_errors(document), None)
        if error is None:
            return draft
        errors.append(error)
    if lenient:
        return drafts[0]
    error = best_match(errors[:1])
    where = "/".join(map(str, error.absolute_path))
    raise invalid_schema(f"#/{where}: {error.message}")


def _bare(uri: Any) -> str:
    return re.sub(r"^https?://|#$", "", str(uri))


def _check_references(root: Part) -> None:
    waiting = [root]
    seen = set()
    while waiting:
        part = waiting.pop()
        if isinstance(part.schema, bool) or id(part.schema) in seen:
            continue
        seen.add(id(part.schema))
        draft = DRAFTS[type(part.validator)]
        waiting += [
            part.child(each)
            for each in draft.subresources_of(part.schema)
            if isinstance(each, dict)
        ]
        if "$ref" in part.keywords:
            with suppress(Unresolvable, TypeError, AttributeError):
                waiting.append(part.target())
                continue
            raise invalid_schema(
                f"$ref {part.keywords['$ref']!r} refers to no schema: correct it, or add a "
                "reference with this name"
            )
