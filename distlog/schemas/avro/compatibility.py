"""Decides whether one Avro schema can read the records of another.

The `avro` library gives the verdict.  This module adds the field and the reason, and corrects three
faults of the library:

- It ignores an alias without a namespace.  So `names.py` gives it full names.
- It accepts another scale of a decimal, or another unit of time, which would change every value.
- It accepts a union if any branch could read the writer's type, although readers take the branch
  that matches.

So this module judges the branch of the same type, full name or alias.  Without one, it judges the
first of the same short name, and then allows promotions.  Java adds two rules: it reads by position
if two unions differ only in namespaces, and otherwise finds an enum or fixed only by its full name
or an alias.  Confluent's registry accepts some of the changes that these rules refuse.

fastavro's choice, the first branch of the same short name, would not do.  It confuses
`orders.Created` with `payments.Created`, so a schema with both could never change.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any

import avro.schema
from avro import compatibility as library

from distlog.schemas.avro.names import NAMED, rewritten
from distlog.schemas.source import INCOMPATIBILITIES_MAX, Incompatibility, invalid_schema

# One result for all failures.
# The library's own lists of reasons double with each level of shared types.
INCOMPATIBLE = library.SchemaCompatibilityResult(library.SchemaCompatibilityType.incompatible)
# The logical types that count time, each with the type that it annotates.
TIME_TYPES = {
    "date": "int",
    "time-millis": "int",
    "time-micros": "long",
    **{
        f"{prefix}timestamp-{unit}": "long"
        for prefix in ("", "local-")
        for unit in ("millis", "micros", "nanos")
    },
}


def comparable(resolved: Any, *, check_names: bool) -> Any:
    """Return the `avro` library's form of a schema.

    Raises SchemaInvalid for faults that only this library notices, such as a repeated field.

    Args:
        check_names: Whether to refuse invalid names.  Other registries have accepted some, such as
            a namespace with a hyphen.
    """

    def change(schema: dict[str, Any]) -> dict[str, Any]:
        # The library warns about logical types that it does not know.
        logical = str(schema.pop("logicalType", ""))
        digits = schema.get("precision") or 0, schema.get("scale") or 0
        is_decimal = logical == "decimal" and all(type(each) is int for each in digits)
        schema["decimal"] = is_decimal and digits
        schema["time"] = TIME_TYPES.get(logical) == schema["type"] and logical
        return schema

    try:
        return avro.schema.make_avsc_object(
            rewritten(resolved, change), None, check_names, check_names
        )
    except RecursionError:
        raise
    except Exception as error:
        raise invalid_schema(error) from None


def compare(reader: Any, writer: Any) -> list[Incompatibility]:
    """Return why `reader` cannot read the records of `writer`."""
    path = reader.name if reader.type in NAMED else "value"
    return list(islice(_Checker().explain(reader, writer, path), INCOMPATIBILITIES_MAX))


class _Checker(library.ReaderWriterCompatibilityChecker):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._explained: set[tuple[int, int]] = set()
        self._same_shapes: dict[tuple[int, int], bool] = {}

    def calculate_compatibility(self, reader: Any, writer: Any, location: list[str]) -> Any:
        if self._problem(reader, writer):
            return INCOMPATIBLE
        if pairs := self._branch_pairs(reader, writer):
            is_compatible = all(self.get_compatibility(*each) is not INCOMPATIBLE for each in pairs)
            return library.CompatibleResult if is_compatible else INCOMPATIBLE
        result = super().calculate_compatibility(reader, writer, [])
        return INCOMPATIBLE if result.compatibility is INCOMPATIBLE.compatibility else result

    def _problem(self, reader: Any, writer: Any) -> str:
        """Return a fault of these two types that the library does not see, or ""."""
        if reader.type != "union":
            return _decimal_problem(reader, writer) or _time_problem(reader, writer)
        if self._has_same_shape(reader, writer):
            return _order_problem(reader, writer)
        return _namespace_problem(reader, writer) or _promotion_problem(reader, writer)

    def _branch_pairs(self, reader: Any, writer: Any) -> list[tuple[Any, Any]]:
        """Return the reader's and the writer's types that meet in a union."""
        if writer.type != "union":
            taken = _taken_branches(reader, writer) if reader.type == "union" else []
            return [(each, writer) for each in taken]
        if not self._has_same_shape(reader, writer):
            return [(reader, each) for each in writer.schemas]
        pairs = list(zip(reader.schemas, writer.schemas, strict=True))
        for written in writer.schemas:
            pairs += [(each, written) for each in _taken_branches(reader, written)]
        return pairs

    def _has_same_shape(self, reader: Any, writer: Any) -> bool:
        """Tell whether two types differ at most in namespaces and attributes.

        Java reads such unions by the position of the branch.
        """
        pair = (id(reader), id(writer))
        if pair not in self._same_shapes:
            outline, parts = _shape(reader)
            writer_outline, writer_parts = _shape(writer)
            # A recursive type reaches this pair again, and then gets this provisional answer.
            self._same_shapes[pair] = outline == writer_outline
            if outline == writer_outline:
                self._same_shapes[pair] = all(
                    map(self._has_same_shape, parts, writer_parts, strict=False)
                )
        return self._same_shapes[pair]

    def explain(self, reader: Any, writer: Any, path: str) -> Iterator[Incompatibility]:
        """Descend to the innermost types that are incompatible."""
        pair = (id(reader), id(writer))
        if pair in self._explained or self.get_compatibility(reader, writer) is not INCOMPATIBLE:
            return
        self._explained.add(pair)
        if problem := self._problem(reader, writer):
            yield Incompatibility(path, problem)
        elif pairs := self._branch_pairs(reader, writer):
            for read, written in pairs:
                yield from self.explain(read, written, path)
        elif _is_same_type(reader, writer):
            yield from self._explain_contents(reader, writer, path)
        else:
            remedy = ": add the old name as an alias" if reader.type == writer.type else ""
            reason = f"the writer's {_name(writer)} cannot be read as {_name(reader)}{remedy}"
            yield Incompatibility(path, reason)

    def _explain_contents(self, reader: Any, writer: Any, path: str) -> Iterator[Incompatibility]:
        if reader.type == "record":
            for field in reader.fields:
                inner = f"{path}.{field.name}"
                if (written := library.lookup_writer_field(writer, field)) is not None:
                    yield from self.explain(field.type, written.type, inner)
                elif not field.has_default:
                    reason = (
                        "the writer does not have this field, and the reader has no default for it"
                    )
                    yield Incompatibility(inner, reason)
        elif reader.type == "array":
            yield from self.explain(reader.items, writer.items, f"{path}[]")
        elif reader.type == "map":
            yield from self.explain(reader.values, writer.values, f"{path}[]")
        elif reader.type == "enum":
            lacking = ", ".join(sorted(set(writer.symbols) - set(reader.symbols)))
            yield Incompatibility(
                path, f"the reader's enum is missing {lacking}, and has no default"
            )
        else:
            reason = f"the writer has {writer.size} bytes, and the reader {reader.size}"
            yield Incompatibility(path, reason)


def _shape(schema: Any) -> tuple[list[Any], list[Any]]:
    """Return the outline that Java compares of a type, and the types nested in that type."""
    if schema.type == "union":
        return ["union", len(schema.schemas)], list(schema.schemas)
    if schema.type == "record":
        names = [each.name for each in schema.fields]
        return ["record", schema.name, names], [each.type for each in schema.fields]
    if schema.type == "array":
        return ["array"], [schema.items]
    if schema.type == "map":
        return ["map"], [schema.values]
    if schema.type == "enum":
        return ["enum", schema.name, list(schema.symbols)], []
    if schema.type == "fixed":
        return ["fixed", schema.name, schema.size], []
    return [schema.type], []


def _order_problem(reader: Any, writer: Any) -> str:
    names = {each.fullname for each in reader.schemas if each.type in NAMED}
    for read, written in zip(reader.schemas, writer.schemas, strict=True):
        if written.type in NAMED and written.fullname in names and not _is_named(read, written):
            mistake = f"Java would read the writer's {written.fullname} as {read.fullname}"
            return f"{mistake}: keep the order of the branches"
    return ""


def _namespace_problem(union: Any, writer: Any) -> str:
    if writer.type not in ("enum", "fixed"):
        return ""
    for each in _taken_branches(union, writer):
        if not _is_named(each, writer):
            mistake = f"Java does not read the writer's {writer.fullname} as {each.fullname} here"
            return f"{mistake}: add the old name as an alias"
    return ""


def _decimal_problem(reader: Any, writer: Any) -> str:
    if writer.type == "union":
        return ""
    read = reader.get_prop("decimal")
    written = writer.get_prop("decimal")
    if not read or not written:
        return ""
    read_precision, read_scale = read
    written_precision, written_scale = written
    if read_scale != written_scale or read_precision < written_precision:
        return f"the writer's decimal{written} cannot be read as decimal{read}"
    return ""


def _time_problem(reader: Any, writer: Any) -> str:
    if writer.type == "union":
        return ""
    read = reader.get_prop("time")
    written = writer.get_prop("time")
    if not read or not written or read.removeprefix("local-") == written.removeprefix("local-"):
        return ""
    return f"the writer's {written} cannot be read as {read}: add a new field for the new unit"


def _promotion_problem(union: Any, writer: Any) -> str:
    """Return the fault of the branch to which readers promote an int, or ""."""
    if writer.type != "int" or _taken_branches(union, writer):
        return ""
    wider = (each for each in union.schemas if each.type in ("long", "float", "double"))
    return next((_time_problem(each, writer) for each in wider), "")


def _branches(schema: Any) -> list[Any]:
    return list(schema.schemas) if schema.type == "union" else [schema]


def _taken_branches(union: Any, writer: Any) -> list[Any]:
    """Return the branches that readers choose for the writer's type.

    The list is empty if only a promotion, such as from int to long, can help.

    Readers take the branch of the same type or full name, or else the first of the same short name.
    Java first renames the writer's type by an alias, and fastavro does not.  So they may choose two
    different branches.
    """
    similar = [each for each in union.schemas if _is_same_type(each, writer)]
    if writer.type not in NAMED:
        return similar
    exact = [each for each in similar if _is_named(each, writer)]
    renamed = [each for each in exact if each.fullname != writer.fullname]
    return (exact[:1] + renamed[-1:]) or similar[:1]


def _is_named(reader: Any, writer: Any) -> bool:
    """Tell whether the reader's type has the writer's full name, as its own or as an alias."""
    return writer.fullname in (reader.fullname, *(reader.get_prop("aliases") or ()))


def _is_same_type(reader: Any, writer: Any) -> bool:
    return bool(reader.type == writer.type) and (
        reader.type not in NAMED or library.schema_name_equals(reader, writer)
    )


def _name(schema: Any) -> str:
    return " or ".join(
        each.fullname if each.type in NAMED else each.type for each in _branches(schema)
    )
