"""The branches of the unions of one schema, in the form in which reading and writing need them."""

from collections import Counter
from typing import Any, NamedTuple

from distlog.schemas.avro.names import branch_name, kind_of

# Among branches that change a value equally, these kinds are tried last, as fastavro does.
LATE_KINDS = {"float": 1, "bytes": 2, "fixed": 2}
# A value of one of these types identifies its branch, unless the union also has the rival type.
RIVALS = {"boolean": None, "array": None, "string": "enum", "int": "long", "long": "int"}


class Union(NamedTuple):
    """One union."""

    # The union as it is written in the schema.
    written: list[Any]
    # The definitions of the branches besides null, by name, in the order in which to try them.
    branches: dict[str, Any]
    # The names of the branches that are never ambiguous, whatever their value.
    obvious: set[str]


class Unions:
    """Describes each union at its first use."""

    def __init__(self, types: dict[str, Any]) -> None:
        # The named types of the schema.
        self.types = types
        # By the `id` of each union's list.  The entry keeps the list alive, so the id stays unique.
        self._known: dict[int, Union] = {}

    def of(self, written: list[Any]) -> Union:
        """Return the description of a union of the resolved schema."""
        union = self._known.get(id(written))
        if union is None:
            found = [self.types.get(each, each) if type(each) is str else each for each in written]
            found.sort(key=lambda each: LATE_KINDS.get(kind_of(each), 0))
            branches = {branch_name(each): each for each in found if each != "null"}
            union = Union(written, branches, _obvious(branches))
            self._known[id(written)] = union
        return union


def _obvious(branches: dict[str, Any]) -> set[str]:
    kinds = set(map(kind_of, branches.values()))
    obvious = {
        name
        for name, each in branches.items()
        if name in RIVALS and RIVALS[name] not in kinds and (each == name or name == "array")
    }
    if "map" not in kinds:
        # A record that was read has all its fields, so a unique set of fields identifies its
        # branch.
        fields = {
            name: frozenset(field["name"] for field in each["fields"])
            for name, each in branches.items()
            if kind_of(each) == "record"
        }
        counts = Counter(fields.values())
        obvious.update(name for name in fields if counts[fields[name]] == 1)
    return obvious
