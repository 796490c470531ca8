"""Explains why a query or a body is invalid.

The explanation names the field, and shows the form that `schemas.py` declares for that field.
msgspec reports only a text, such as "Expected `object`, got `str` - at `$.records[0].value`".
This module takes the field's path from that text.
"""

import json
import re
from typing import Any

import msgspec
from msgspec import inspect

PROBLEM_AND_PATH = re.compile(r"(.*?)(?: - at `\$((?:\.\w+|\[\d+\]|\[\.\.\.\])*)`)?", re.DOTALL)
STEP = re.compile(r"\.(\w+)|\[[\d.]+\]")
FIELD = re.compile(r"Object (missing required|contains unknown) field `(.*)`", re.DOTALL)
BYTE = re.compile(r"\(byte (\d+)\)")
QUOTED_LENGTH_MAX = 60


def explain(error: Exception, kind: Any, *, is_query: bool = False) -> str:
    """Return the problem of an input that msgspec could not decode as `kind`."""
    declared = inspect.type_info(kind)
    found = PROBLEM_AND_PATH.fullmatch(str(error))
    if not isinstance(error, msgspec.ValidationError) or found is None:
        byte = BYTE.search(str(error))
        at_byte = f" at byte {int(byte[1]) + 1}" if byte else ""
        return f"is not JSON{at_byte}: send {_form(declared)}"
    path = found[2] or ""
    for step in STEP.finditer(path):
        if (part := _part(declared, step[1])) is None:
            # The name of an unknown field merely looks like a path in the input.
            return explain(msgspec.ValidationError(""), kind, is_query=is_query)
        declared = part
    name = path.removeprefix(".").replace("[...]", ": each value")
    field = FIELD.fullmatch(found[1])
    fields = getattr(_bare(declared), "fields", ())
    if not (field and fields):
        return f"{name} must be {_form(declared, is_query=is_query)}".lstrip()
    noun = "parameter" if is_query else "field"
    if field[1] == "missing required" and (missing := _part(declared, field[2])):
        form = _form(missing, is_query=is_query)
        return f'{name} is missing the {noun} "{field[2]}", which must be {form}'.lstrip()
    known = ", ".join(each.encode_name for each in fields)
    unknown = json.dumps(field[2][:QUOTED_LENGTH_MAX], ensure_ascii=False)
    return f"{name} has the unknown {noun} {unknown}: use only {known}".lstrip()


def _bare(declared: inspect.Type) -> inspect.Type:
    """Return a type without its annotations, and without its alternative of null."""
    while isinstance(declared, inspect.Metadata | inspect.UnionType):
        declared = declared.type if isinstance(declared, inspect.Metadata) else declared.types[0]
    return declared


def _part(declared: inspect.Type, name: str | None) -> inspect.Type | None:
    """Return the type of the field `name`, or of the items of a list or dict; None if absent."""
    match _bare(declared):
        case inspect.StructType(fields=fields):
            return next((each.type for each in fields if each.encode_name == name), None)
        case inspect.ListType(item_type=part) | inspect.DictType(value_type=part):
            return part
    return None


def _form(declared: inspect.Type, *, is_query: bool = False) -> str:
    """Describe a type in words that complete "must be"."""
    match declared:
        case inspect.UnionType():
            return ", or ".join(_form(each, is_query=is_query) for each in declared.types)
        case inspect.Metadata():
            return _annotated_form(declared, is_query)
        case inspect.LiteralType():
            choices = ", ".join(_shown(each, is_query) for each in declared.values)
            return f"one of {choices}"
        case inspect.StructType():
            return _struct_form(declared)
        case inspect.ListType():
            return _list_form(declared)
        case inspect.DictType():
            return f"an object, in which each value is {_form(declared.value_type)}"
        case inspect.IntType():
            form = f"a whole number from {declared.ge} to {declared.le}"
            return form if is_query else f"{form}, without quotes"
        case inspect.StrType():
            form = "a text" if is_query else "a text in quotes"
            if declared.max_length:
                form += f" with at most {declared.max_length} characters"
            return form
        case inspect.BytesType():
            return 'base64 with its padding, such as "/wA="'
        case inspect.BoolType():
            return "true or false"
        case _:
            assert isinstance(declared, inspect.NoneType), f"no words for {declared}"
            return "null"


def _annotated_form(declared: inspect.Metadata, is_query: bool) -> str:
    """Describe a type by the title and the examples of its annotation, if it has any."""
    extra = declared.extra_json_schema or {}
    title = extra.get("title")
    examples = extra.get("examples") or []
    if not title and not examples:
        return _form(declared.type, is_query=is_query)
    if not isinstance(declared.type, inspect.StrType):
        choices = " or ".join(json.dumps(each) for each in examples)
        return f"an object such as {choices}"
    if title:
        form = str(title)
    else:
        # The only string with examples but no title is `schemas.Int64`.
        form = "a whole number" if is_query else "a whole number in quotes"
    if examples:
        form += f", such as {_shown(examples[0], is_query)}"
    return form


def _struct_form(declared: inspect.StructType) -> str:
    if any(each.required for each in declared.fields):
        return f"an object such as {json.dumps(_example(declared))}"
    names = ", ".join(each.encode_name for each in declared.fields)
    return f"an object with some of the fields {names}"


def _list_form(declared: inspect.ListType) -> str:
    example = json.dumps(_example(declared))
    if declared.max_length:
        return f"a list of {declared.min_length} to {declared.max_length} items, such as {example}"
    return f"a list such as {example}"


def _shown(value: Any, is_query: bool) -> str:
    return str(value) if is_query else json.dumps(value)


def _example(declared: inspect.Type) -> Any:
    """Return a valid value with only the required fields."""
    match declared:
        case inspect.Metadata(type=inner, extra_json_schema=extra):
            return extra["examples"][0] if extra and "examples" in extra else _example(inner)
        case inspect.UnionType(types=types):
            return _example(types[0])
        case inspect.StructType(fields=fields):
            return {each.encode_name: _example(each.type) for each in fields if each.required}
        case inspect.ListType(item_type=item):
            return [_example(item)]
        case inspect.LiteralType(values=values):
            return values[0]
        case inspect.IntType(ge=least):
            return least
        case _:
            return "text"
