"""Proves that every value that is valid in the writer's JSON Schema is valid in the reader's.

Two schemas count as incompatible unless the proof succeeds.

The proof sees the writer's schema as a list of parts that all hold.  It splits that list into
cases, by the branches of unions and by type.  In each case, every keyword of the reader must follow
from the writer's keywords.  A keyword without a rule of its own follows only from the same keyword.
"""

import math
import re
from collections.abc import Iterator
from fractions import Fraction
from itertools import islice
from typing import Any

from distlog.schemas.json_schema.parts import Part
from distlog.schemas.json_values import compact
from distlog.schemas.source import INCOMPATIBILITIES_MAX, Incompatibility

# "number" stands for the numbers that are not integers.
TYPES = ("null", "boolean", "integer", "number", "string", "array", "object")
SIZES = {"string": "Length", "array": "Items", "object": "Properties"}
# The keywords without a rule, by the type that they constrain; "" stands for all types.  Each tuple
# has one such keyword, followed by the keywords that change its meaning.
UNCHANGED: dict[str, list[tuple[str, ...]]] = {
    "": [("if", "then", "else")],
    "string": [("pattern",), ("format",)],
    "array": [("contains", "minContains", "maxContains")],
    "object": [("propertyNames",)],
}
DEPENDENCIES = ("dependencies", "dependentRequired", "dependentSchemas")
DYNAMIC_REFERENCES = ("$dynamicRef", "$recursiveRef")
# The meaning of these keywords depends on the whole schema.
CONTEXTUAL = ("unevaluatedProperties", "unevaluatedItems", *DYNAMIC_REFERENCES)
# Unions in unions can take exponential time.
STEPS_MAX = 100_000
OPEN = (
    "the writer allows any value here, because it does not list this property and is open; "
    'start with "additionalProperties": false to add properties later'
)
Found = Iterator[Incompatibility]


class _TooComplex(Exception):
    pass


def compare(reader: Part, writer: Part) -> list[Incompatibility]:
    """Return why values of `writer` may be invalid in `reader`."""
    try:
        return _Proof().check(reader, [writer], "$")
    except _TooComplex:
        return [Incompatibility("$", f"comparing the schemas takes more than {STEPS_MAX} steps")]
    except RecursionError:
        raise
    except Exception as error:
        # A pattern that Python lacks, or a fault of a schema that was imported.
        return [Incompatibility("$", f"the schemas cannot be compared: {error}")]


class _Writer:
    """One case of the writer: parts that all hold, and parts that do not."""

    def __init__(
        self,
        parts: list[Part],
        excluded: tuple[Part, ...] = (),
        split: frozenset[Any] = frozenset(),
    ) -> None:
        flat: dict[int, Part] = {}
        waiting = list(parts)
        while waiting:
            part = waiting.pop()
            if id(part.schema) not in flat:
                flat[id(part.schema)] = part
                waiting += _conjuncts(part)
        self.parts = list(flat.values())
        self.excluded = excluded
        # The ids of the unions for which this case has already chosen a branch.
        self._split = split

    def having(self, keyword: str) -> list[tuple[Part, Any]]:
        return [(part, part.keywords[keyword]) for part in self.parts if keyword in part.keywords]

    def cases(self) -> Iterator[_Writer] | None:
        """Return a case for each branch of the next union, or None if no union is left."""
        for keyword in ("anyOf", "oneOf"):
            for part, union in self.having(keyword):
                if id(union) not in self._split:
                    return self._split_by(part, union, is_exclusive=keyword == "oneOf")
        return None

    def _split_by(self, part: Part, union: list[Any], *, is_exclusive: bool) -> Iterator[_Writer]:
        branches = [part.child(each) for each in union]
        split = self._split | {id(union)}
        for branch in branches:
            others = [each for each in branches if each is not branch] if is_exclusive else []
            yield _Writer([*self.parts, branch], (*self.excluded, *others), split)

    def types(self) -> list[str]:
        if any(value in (True, {}) for _, value in self.having("not")):
            return []
        declared = [named for _, named in self.having("type")]
        return [kind for kind in TYPES if all(_allows(named, kind) for named in declared)]

    def values(self) -> list[Any] | None:
        """Return all values, if an enum or a constant lists them."""
        listed = [[value] for _, value in self.having("const")]
        listed += [values for _, values in self.having("enum")]
        if not listed:
            return None
        return [value for value in listed[0] if all(part.accepts(value) for part in self.parts)]

    def required(self) -> set[str]:
        return {name for _, names in self.having("required") for name in names}

    def property(self, name: str) -> list[Part]:
        return [each for part in self.parts for each in _property(part, name)]

    def size_max(self, kind: str) -> float:
        limits = [limit for _, limit in self.having(f"max{SIZES[kind]}")]
        for part in self.parts:
            keywords = part.keywords
            if kind == "array":
                first_items, other_items = _items(part)
                if other_items is False:
                    limits.append(len(first_items))
            elif kind == "object":
                is_closed = keywords.get("additionalProperties") is False
                if is_closed and "patternProperties" not in keywords:
                    limits.append(len(keywords.get("properties", ())))
        return float(min(limits, default=math.inf))


class _Proof:
    def __init__(self) -> None:
        self._steps = 0
        # The pairs of reader and writer that are proved, or being proved, in that order.
        # A recursive schema reaches a pair again, and may then assume it.
        self._assumed: dict[tuple[int, ...], None] = {}

    def _step(self) -> None:
        self._steps += 1
        if self._steps > STEPS_MAX:
            raise _TooComplex

    def check(self, reader: Part, parts: list[Part], path: str) -> list[Incompatibility]:
        """Return why a value that is valid in all `parts` may be invalid in `reader`."""
        pair = (id(reader.schema), *sorted({id(each.schema) for each in parts}))
        if not reader.keywords or pair in self._assumed:
            return []
        count = len(self._assumed)
        self._assumed[pair] = None
        found = list(islice(self._cases(reader, _Writer(parts), path), INCOMPATIBILITIES_MAX))
        # If the proof failed, forget this pair and all later ones: their proofs may have assumed
        # it.
        while found and len(self._assumed) > count:
            self._assumed.popitem()
        return found

    def _cases(self, reader: Part, writer: _Writer, path: str) -> Found:
        self._step()
        if any(_is_same(reader, each, set()) for each in writer.parts):
            return
        if (values := writer.values()) is not None:
            for value in values:
                if not reader.accepts(value):
                    yield _refused(path, value)
        elif (cases := writer.cases()) is not None:
            for case in cases:
                yield from self._cases(reader, case, path)
        else:
            for kind in writer.types():
                yield from self._typed(reader, writer, kind, path)

    def _typed(self, reader: Part, writer: _Writer, kind: str, path: str) -> Found:
        """Yield why the writer's values of one type may be invalid."""
        self._step()
        keywords = reader.keywords
        if any(_is_same(reader, each, set()) for each in writer.parts):
            return
        if not _allows(keywords.get("type", TYPES), kind):
            yield Incompatibility(
                path, f"the writer allows the type {kind}, and the reader does not"
            )
            return
        if kind in ("null", "boolean"):
            values = (None,) if kind == "null" else (True, False)
            for value in values:
                if not reader.accepts(value) and all(part.accepts(value) for part in writer.parts):
                    yield _refused(path, value)
            return
        for each in _conjuncts(reader):
            yield from self._typed(each, writer, kind, path)
        yield from self._unions(reader, writer, kind, path)
        for keyword in ("enum", "const", *CONTEXTUAL):
            if keyword in keywords:
                yield _stricter(path, keyword)
        for group in UNCHANGED[""] + UNCHANGED.get(kind, []):
            if group[0] not in keywords:
                continue
            if not any(_has_same(reader, each, group, set()) for each in writer.parts):
                yield _stricter(path, group[0])
        if kind in SIZES:
            yield from _sizes(reader, writer, kind, path)
        if kind == "object":
            yield from self._properties(reader, writer, path)
            yield from self._dependencies(reader, writer, path)
        elif kind == "array":
            yield from self._array(reader, writer, path)
        elif kind != "string":
            yield from _numbers(reader, writer, kind, path)

    def _unions(self, reader: Part, writer: _Writer, kind: str, path: str) -> Found:
        keywords = reader.keywords
        if "not" in keywords and not self._excludes(writer, kind, reader.child(keywords["not"])):
            if reader.schema is False:
                yield Incompatibility(path, "the reader allows nothing here")
            else:
                yield _stricter(path, "not")
        for keyword in ("anyOf", "oneOf"):
            branches = [reader.child(each) for each in keywords.get(keyword, ())]
            yield from self._union(branches, writer, kind, path, is_exclusive=keyword == "oneOf")

    def _union(
        self, branches: list[Part], writer: _Writer, kind: str, path: str, *, is_exclusive: bool
    ) -> Found:
        """Yield why no branch of the reader's union may take the writer's values of one type."""
        failures = []
        for branch in branches:
            found = list(islice(self._typed(branch, writer, kind, path), INCOMPATIBILITIES_MAX))
            if found:
                failures.append(found)
                continue
            others = (each for each in branches if each is not branch)
            if is_exclusive and not all(self._excludes(writer, kind, each) for each in others):
                reason = (
                    "a value of the writer may match two branches of oneOf: use anyOf, or a "
                    "required const that tells them apart"
                )
                yield Incompatibility(path, reason)
            return
        # Report the branch that comes closest: it fails at an inner field, with the fewest reasons.
        yield from min(failures, key=lambda found: (found[0].field == path, len(found)), default=())

    def _excludes(self, writer: _Writer, kind: str, other: Part) -> bool:
        """Return whether none of the writer's values of one type is valid in `other`."""
        if self._are_disjoint(writer, [kind], _Writer([other])):
            return True
        excluded = [*writer.excluded, *(part.child(each) for part, each in writer.having("not"))]
        if any(_is_same(each, other, set()) for each in excluded):
            return True
        return any(self._holds(each, [other]) for each in excluded)

    def _holds(self, reader: Part, parts: list[Part]) -> bool:
        """Tell whether every value that is valid in all `parts` is valid in `reader`."""
        return not self.check(reader, parts, "")

    def _are_disjoint(self, one: _Writer, kinds: list[str], other: _Writer, depth: int = 0) -> bool:
        self._step()
        for listing, rest in ((one, other), (other, one)):
            if (values := listing.values()) is not None:
                return not any(all(part.accepts(value) for part in rest.parts) for value in values)
        shared = set(kinds) & set(other.types())
        if shared == {"object"} and depth < 3:
            for name in one.required() | other.required():
                inner = _Writer(one.property(name))
                other_inner = _Writer(other.property(name))
                if self._are_disjoint(inner, inner.types(), other_inner, depth + 1):
                    return True
        return not shared

    def _properties(self, reader: Part, writer: _Writer, path: str) -> Found:
        keywords = reader.keywords
        for name in sorted(set(keywords.get("required", ())) - writer.required()):
            yield Incompatibility(
                f"{path}.{name}", "the reader requires it, and the writer does not"
            )
        listed = dict.fromkeys(name for _, names in writer.having("properties") for name in names)
        for name in listed | dict.fromkeys(keywords.get("properties", ())):
            written = writer.property(name)
            for each in _property(reader, name):
                found = self.check(each, written, f"{path}.{name}")
                if found and each.schema is False:
                    yield Incompatibility(
                        f"{path}.{name}",
                        "the writer has this property, and the reader does not allow it",
                    )
                elif found and name not in listed and not any(part.keywords for part in written):
                    yield Incompatibility(f"{path}.{name}", OPEN)
                else:
                    yield from found
        yield from self._unlisted_properties(reader, writer, path)

    def _unlisted_properties(self, reader: Part, writer: _Writer, path: str) -> Found:
        """Yield why the properties that neither side lists may be invalid."""
        patterns = reader.keywords.get("patternProperties", {})
        additional = reader.keywords.get("additionalProperties", True)
        for pattern, schema in (*patterns.items(), (None, additional)):
            demanded = reader.child(schema)
            if not demanded.keywords:
                continue
            # All parts of the writer hold, so a proof from one part is enough.
            for part in writer.parts:
                written = _unlisted(part, pattern, patterns)
                if all(self._holds(demanded, [each]) for each in written):
                    break
            else:
                name = "additionalProperties" if pattern is None else f"patternProperties {pattern}"
                yield _stricter(path, name)

    def _dependencies(self, reader: Part, writer: _Writer, path: str) -> Found:
        for name, needed in _dependencies(reader):
            written = [
                (part, each)
                for part in writer.parts
                for other, each in _dependencies(part)
                if other == name
            ]
            if isinstance(needed, list):
                name_lists = [each for _, each in written if isinstance(each, list)]
                present = writer.required().union([name], *name_lists)
                holds = set(needed) <= present
            else:
                schemas = [part.child(each) for part, each in written if not isinstance(each, list)]
                holds = self._holds(reader.child(needed), writer.parts + schemas)
            if not holds and _Writer(writer.property(name)).types():
                yield _stricter(f"{path}.{name}", "dependencies")

    def _array(self, reader: Part, writer: _Writer, path: str) -> Found:
        size_max = writer.size_max("array")
        is_unique = any(each for _, each in writer.having("uniqueItems"))
        if reader.keywords.get("uniqueItems") and size_max > 1 and not is_unique:
            yield _stricter(path, "uniqueItems")
        count = max(len(first_items) for first_items, _ in map(_items, (reader, *writer.parts)))
        for index in range(int(min(count + 1, size_max))):
            inner = f"{path}[{index if index < count else ''}]"
            written = [_item(part, index) for part in writer.parts]
            yield from self.check(_item(reader, index), written, inner)


def _refused(path: str, value: Any) -> Incompatibility:
    return Incompatibility(path, f"the reader refuses the writer's value {compact(value)}")


def _stricter(path: str, keyword: str) -> Incompatibility:
    return Incompatibility(path, f"the reader's {keyword} may refuse values that the writer allows")


def _conjuncts(part: Part) -> list[Part]:
    parts = [part.child(each) for each in part.keywords.get("allOf", ())]
    return [*parts, part.target()] if "$ref" in part.keywords else parts


def _allows(named: Any, kind: str) -> bool:
    names = [named] if isinstance(named, str) else named
    return kind in names or (kind == "integer" and "number" in names)


def _property(part: Part, name: str) -> list[Part]:
    """Return the schemas that a part has for a property."""
    keywords = part.keywords
    schemas = [
        each
        for pattern, each in keywords.get("patternProperties", {}).items()
        if re.search(pattern, name)
    ]
    if name in keywords.get("properties", ()):
        schemas.append(keywords["properties"][name])
    return [part.child(each) for each in schemas or [keywords.get("additionalProperties", True)]]


def _unlisted(part: Part, pattern: str | None, patterns: dict[str, Any]) -> list[Part]:
    """Return the schemas that a part may apply to a property that it does not list.

    Args:
        pattern: The property's name matches this pattern of the reader.  If it is None, the name
            matches none of the reader's `patterns`.
    """
    own = part.keywords.get("patternProperties", {})
    if pattern in own:
        return [part.child(own[pattern])]
    schemas = [each for name, each in own.items() if pattern is not None or name not in patterns]
    schemas.append(part.keywords.get("additionalProperties", True))
    return [part.child(each) for each in schemas]


def _dependencies(part: Part) -> list[tuple[str, Any]]:
    return [each for keyword in DEPENDENCIES for each in part.keywords.get(keyword, {}).items()]


def _items(part: Part) -> tuple[list[Any], Any]:
    """Return the schemas of an array's first items, and the schema of all further items."""
    items = part.keywords.get("items", True)
    if isinstance(items, list):
        return items, part.keywords.get("additionalItems", True)
    return part.keywords.get("prefixItems", []), items


def _item(part: Part, index: int) -> Part:
    first, rest = _items(part)
    return part.child(first[index] if index < len(first) else rest)


def _sizes(reader: Part, writer: _Writer, kind: str, path: str) -> Found:
    lower = f"min{SIZES[kind]}"
    upper = f"max{SIZES[kind]}"
    required_count = len(writer.required()) if kind == "object" else 0
    least = max([required_count, *(limit for _, limit in writer.having(lower))])
    if reader.keywords.get(lower, 0) > least:
        yield _stricter(path, lower)
    if reader.keywords.get(upper, math.inf) < writer.size_max(kind):
        yield _stricter(path, upper)


def _numbers(reader: Part, writer: _Writer, kind: str, path: str) -> Found:
    for keyword, sign in (("minimum", 1), ("maximum", -1)):
        if _bound([reader], keyword, sign, kind) > _bound(writer.parts, keyword, sign, kind):
            yield _stricter(path, keyword)
    if "multipleOf" in reader.keywords:
        steps = [step for _, step in writer.having("multipleOf")]
        if kind == "integer":
            steps.append(1)
        divisor = reader.keywords["multipleOf"]
        if not any(Fraction(str(step)) % Fraction(str(divisor)) == 0 for step in steps):
            yield _stricter(path, "multipleOf")


def _bound(parts: list[Part], keyword: str, sign: int, kind: str) -> tuple[float, bool]:
    """Return the strictest bound times `sign`, and whether it is exclusive.

    A greater result is stricter.
    """
    bounds = []
    for part in parts:
        name = f"exclusive{keyword.title()}"
        if keyword in part.keywords:
            # In draft 4, `exclusiveMinimum` and `exclusiveMaximum` are flags, not numbers.
            bounds.append((sign * part.keywords[keyword], part.schema.get(name) is True))
        if name in part.keywords:
            bounds.append((sign * part.keywords[name], True))
    if kind == "integer":
        bounds = [(math.floor(n) + 1 if is_open else math.ceil(n), False) for n, is_open in bounds]
    return max(bounds, default=(-math.inf, False))


def _is_same(one: Part, other: Part, assumed: set[tuple[int, int]]) -> bool:
    """Return whether two parts have the same constraints, also behind their references."""
    if isinstance(one.schema, bool) or isinstance(other.schema, bool):
        return one.schema is other.schema
    pair = (id(one.schema), id(other.schema))
    if pair in assumed:
        return True
    assumed.add(pair)
    if one.keywords.keys() != other.keywords.keys():
        return False
    # These keywords may only modify others, and are then missing from `Part.keywords`.
    hidden = ("then", "else", "minContains", "maxContains", "exclusiveMinimum", "exclusiveMaximum")
    return _has_same(one, other, (*one.keywords, *hidden), assumed)


def _has_same(
    one: Part, other: Part, keywords: tuple[str, ...], assumed: set[tuple[int, int]]
) -> bool:
    def are_same(left: Any, right: Any) -> bool:
        if isinstance(left, list) and isinstance(right, list):
            return len(left) == len(right) and all(map(are_same, left, right, strict=False))
        if isinstance(left, dict | bool) and isinstance(right, dict | bool):
            return _is_same(one.child(left), other.child(right), assumed)
        return bool(left == right)

    if keywords and keywords[0] in one.keywords and keywords[0] not in other.keywords:
        return False
    for keyword in keywords:
        left = one.schema.get(keyword)
        right = other.schema.get(keyword)
        if keyword == "$ref":
            is_same = _is_same(one.target(), other.target(), assumed)
        elif keyword in ("const", "enum"):
            # Python's 1 equals True.
            is_same = compact(left, sort_keys=True) == compact(right, sort_keys=True)
        elif keyword in ("properties", "patternProperties", *DEPENDENCIES):
            is_same = left.keys() == right.keys() and all(are_same(left[n], right[n]) for n in left)
        else:
            is_same = keyword not in DYNAMIC_REFERENCES and are_same(left, right)
        if not is_same:
            return False
    return True
