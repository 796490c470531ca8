"""Completes fastavro's values: converts logical types, and names the branches of unions.

fastavro does not say which branch it has read.  So `with_named_branches` wraps each branch in a
record whose one field has the index of the branch as its name.  Such a record adds no bytes.
fastavro's own `return_named_type` would name no `long` and no `bytes`.

A value stays bare if the encoder would give it the same branch again.  Naming every branch, as
Avro's JSON encoding does, would change the output of every program.  Of two records, enums or fixed
types that take a value equally well, both are named, so a reader need not know their order.
"""

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from distlog.errors import SchemaMismatch
from distlog.schemas.avro.logical import logical_reader
from distlog.schemas.avro.names import CONTENTS, branch_name, kind_of
from distlog.schemas.avro.unions import Unions
from distlog.schemas.avro.values import ESCAPE, Branch, Preparation
from distlog.schemas.json_values import json_scalar

# Converts a value in place, and returns it.  None: the value needs no change.
Step = Callable[[Any], Any] | None


def has_choice(union: list[Any]) -> bool:
    """Tell whether a union has several branches besides null."""
    return len(union) - union.count("null") > 1


def with_named_branches(resolved: Any) -> Any:
    """Return an equivalent schema in which fastavro reads a union as {index: value}.

    Only unions with several branches besides null are changed.
    """
    numbers = count()

    def wrapped(index: int, branch: Any) -> Any:
        if branch == "null":
            return branch
        field = {"name": str(index), "type": walk(branch)}
        # The space keeps this name apart from the user's names.  A name without a dot does not
        # change the namespace of the types inside.
        return {"type": "record", "name": f"branch {next(numbers)}", "fields": [field]}

    def walk(schema: Any) -> Any:
        kind = kind_of(schema)
        if isinstance(schema, list):
            if has_choice(schema):
                return [wrapped(index, each) for index, each in enumerate(schema)]
            return list(map(walk, schema))
        if kind == "record":
            fields = [each | {"type": walk(each["type"])} for each in schema["fields"]]
            return schema | {"fields": fields}
        if kind in ("array", "map"):
            attribute = CONTENTS[kind][0]
            return schema | {attribute: walk(schema[attribute])}
        return schema

    return walk(resolved)


class Completion:
    """Turns fastavro's values of one schema into the values of `AvroSchema.read_branches`."""

    def __init__(self, resolved: Any, types: dict[str, Any]) -> None:
        self._types = types
        # The step of each record type that was visited, by name.
        self._records: dict[str, Step] = {}
        self.has_branches = False
        self.step = self._step(resolved)

    def _step(self, schema: Any) -> Step:
        if isinstance(schema, str):
            schema = self._types.get(schema, schema)
        kind = kind_of(schema)
        if isinstance(schema, list):
            if has_choice(schema):
                self.has_branches = True
                steps = [(branch_name(each), self._step(each)) for each in schema]
                return partial(_branch, steps)
            only = next((self._step(each) for each in schema if each != "null"), None)
            return only and partial(_optional, only)
        if kind == "record":
            return self._record_step(schema)
        if kind == "array":
            inner = self._step(schema["items"])
            return inner and partial(_items, inner)
        if kind == "map":
            inner = self._step(schema["values"])
            return inner and partial(_values, inner)
        return logical_reader(schema)

    def _record_step(self, schema: Any) -> Step:
        name = schema["name"]
        if name not in self._records:
            # A recursive type uses this step before it has its fields.
            steps: dict[str, Any] = {}
            self._records[name] = partial(_fields, steps)
            found = {field["name"]: self._step(field["type"]) for field in schema["fields"]}
            steps.update((field, step) for field, step in found.items() if step)
            if not steps:
                self._records[name] = None
        return self._records[name]


def _branch(steps: list[tuple[str, Step]], wrapper: dict[str, Any] | None) -> Branch | None:
    if wrapper is None:
        return None
    index, value = wrapper.popitem()
    name, step = steps[int(index)]
    return Branch(name, step(value) if step else value)


def _optional(step: Any, value: Any) -> Any:
    return None if value is None else step(value)


def _items(step: Any, items: list[Any]) -> list[Any]:
    return list(map(step, items))


def _values(step: Any, values: dict[str, Any]) -> dict[str, Any]:
    return {key: step(each) for key, each in values.items()}


def _fields(steps: dict[str, Any], fields: dict[str, Any]) -> dict[str, Any]:
    for name, step in steps.items():
        fields[name] = step(fields[name])
    return fields


class Naming:
    """Keeps the name of a branch only where the value is ambiguous without it.

    Use a new instance for each value.
    """

    def __init__(self, unions: Unions, *, as_json: bool) -> None:
        self._unions = unions
        self._types = unions.types
        self._as_json = as_json
        # The encoder decides whether a value is ambiguous, so it always finds the same branch
        # again.
        self._encoder = Preparation(unions)

    def shown(self, value: Any, schema: Any) -> Any:
        """Return a value of `read_branches` as `read` or `decode` gives it."""
        try:
            return self._shown(value, schema)
        except TypeError, LookupError, AttributeError, StopIteration:
            # Only an imported schema can have this fault.
            raise SchemaMismatch("value", "its schema has a field or a branch twice") from None

    def _shown(self, value: Any, schema: Any) -> Any:
        if type(schema) is str:
            schema = self._types.get(schema, schema)
        if value is None:
            return None
        if type(schema) is list:
            return self._union(value, schema)
        if type(value) is list:
            return [self._shown(each, schema["items"]) for each in value]
        if type(value) is not dict:
            return json_scalar(value) if self._as_json else value
        if schema["type"] == "map":
            return {key: self._shown(each, schema["values"]) for key, each in value.items()}
        return {f["name"]: self._shown(value[f["name"]], f["type"]) for f in schema["fields"]}

    def _union(self, value: Any, union: list[Any]) -> Any:
        _, branches, obvious = self._unions.of(union)
        if type(value) is not Branch:
            return self._shown(value, next(iter(branches.values())))
        name = value.name
        bare = self._shown(value.value, branches[name])
        if name in obvious or self._encoder.identifies_branch(bare, union, name):
            return bare
        if not self._as_json:
            return Branch(name, bare)
        # The encoder would take {name: value} for a map, or for a record with a field of that name.
        if self._encoder.has_branch_for({name: bare}, union):
            return {ESCAPE + name: bare}
        return {name: bare}
