"""Parses the lines of a policy file, for nodes and for `distlog acl`.

    p, alice, orders-*, produce
    p, alice, orders-eu, deny-produce
    # empty lines, and lines that begin with #, are ignored

Spreadsheets save such a file with semicolons or tabs, with headings, and with empty values at the
end of short rows.  All of these are accepted.
"""

import csv
import re
from collections.abc import Sequence

from distlog.base.texts import decode_text
from distlog.errors import ConfigurationInvalid

# The first rule shows the separator.  A rule begins with p or g, or with p2, g2 and so on for the
# operator's own model.  Excel may have written `sep=;` above all rows.
SEPARATED = re.compile(r'^(?:\s*"?[pg]\d*"?\s*|sep=)([,;\t])', re.MULTILINE)
# Headings, as Casbin exports them and as people write them.
HEADINGS = (
    ("type", "kind", "ptype", "p_type"),
    ("subject", "sub", "user", "v0"),
    ("topic", "object", "obj", "v1"),
    ("action", "act", "v2"),
)
SHAPES = "a rule is `p, SUBJECT, TOPIC, ACTION` or `g, SUBJECT, ROLE`"


def parse_rows(
    data: bytes, flag: str, path: str, *, own_model: bool = False
) -> list[tuple[int, Sequence[str]]]:
    """Return the rules with their line numbers.  Raises ConfigurationInvalid, which names `flag`.

    Args:
        own_model: The operator has a model, which defines the form of the rules.  Then empty values
            at the end are kept.
    """
    try:
        text = decode_text(data)
    except ValueError as error:
        raise ConfigurationInvalid(flag, f"{path}: {error}") from None
    found = SEPARATED.search(text)
    separator = found[1] if found else ","
    rows: list[tuple[int, Sequence[str]]] = []
    reader = csv.reader(
        text.splitlines(keepends=True), delimiter=separator, skipinitialspace=True, strict=True
    )
    try:
        for row in reader:
            values: Sequence[str] = [value.strip() for value in row]
            if not any(values) or values[0].startswith("#"):
                continue
            if not rows and (is_heading(values) or values[0] == "sep="):
                continue
            if not own_model:
                values = _rule_values(values, flag, f"{path}, line {reader.line_num}")
            rows.append((reader.line_num, values))
    except csv.Error as error:
        problem = f"{path}, line {reader.line_num}: {error}"
        raise ConfigurationInvalid(flag, problem) from error
    return rows


def is_heading(values: Sequence[str]) -> bool:
    """Tell whether a row has the names of the columns, in the right order."""
    named = [value.lower() for value in values[: len(HEADINGS)]]
    return len(named) == len(HEADINGS) and all(
        name in names for name, names in zip(named, HEADINGS, strict=True)
    )


def _rule_values(values: Sequence[str], flag: str, location: str) -> Sequence[str]:
    """Return the values of a rule.  Raises ConfigurationInvalid for anything else."""
    count = {"p": 4, "g": 3}.get(values[0])
    if count is None:
        problem = (
            f"{SHAPES}, but this line begins with {values[0][:40]!r}: remove it, or put # before it"
        )
        raise ConfigurationInvalid(flag, f"{location}: {problem}")
    if any(values[count:]) or len(values) < count:
        given = len(values)
        if given > count:
            # Empty values at the end do not count.
            given = max(number for number, value in enumerate(values, 1) if value)
        problem = f"{location}: {SHAPES}, but this one has {given} values"
        if "deny" in values[count:]:
            problem += ". A denial is `p, SUBJECT, TOPIC, deny-ACTION`"
        raise ConfigurationInvalid(flag, problem)
    return values[:count]
