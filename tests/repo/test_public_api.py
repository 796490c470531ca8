"""The public Python API is recorded and documented, and is the same with and without `async`."""

import builtins
import re
from collections.abc import Iterator

import distlog
from distlog import client, errors
from docs.generate import sync_client
from docs.generate.public_api import (
    RECORDED,
    PublicName,
    described,
    items_of,
    public_names,
    recorded_text,
)

# A docstring may leave its arguments to another one, or all its details.
POINTER = re.compile(r"Takes the arguments of `(\S+)`|See `(\S+)` for the (?:details|other arg)")


def pointed_doc(public: PublicName, doc: str) -> str:
    """Return the docstring to which `doc` points; "" if there is none."""
    found = POINTER.search(doc)
    if found is None:
        return ""
    owner, _, name = (found[1] or found[2]).rpartition(".")
    if owner:
        (public,) = (each for each in public_names() if each.name == owner)
    (target,) = (each.doc for each in public.members if each.name == name)
    return target


def explained_names(public: PublicName, doc: str) -> set[str]:
    """Return the arguments that a docstring explains, itself or through pointers."""
    if not doc:
        return set()
    return set(items_of(doc, "Args")) | explained_names(public, pointed_doc(public, doc))


def gaps_of(public: PublicName) -> Iterator[str]:
    """Yield what the docstrings of a name and of its members lack, or have wrong."""
    for each in public, *public.members:
        if not each.doc.partition("\n")[0].endswith("."):
            yield f"{each.path} lacks a summary"
        explained = set(items_of(each.doc, "Args"))
        fields = {member.name for member in each.members if member.kind == "attribute"}
        taken = {name for signature in each.signatures for name in signature.parameters}
        if missing := taken - explained_names(public, each.doc) - fields:
            yield f"{each.path} lacks Args: {' '.join(sorted(missing))}"
        if unknown := explained - taken:
            yield f"{each.path} does not take {' '.join(sorted(unknown))}"
        has_result = any(
            one.return_annotation not in ("None", one.empty) for one in each.signatures
        )
        # As in Google's style, a summary that begins with the verb may stand for the section.
        details = pointed_doc(public, each.doc) if "for the details" in each.doc else each.doc
        if has_result and not re.search(r"\A(Return|Yield) |^(Returns|Yields):$", details, re.M):
            yield f"{each.path} lacks Returns"
        for name in items_of(each.doc, "Raises"):
            if not (hasattr(errors, name) or hasattr(builtins, name)):
                yield f"{each.path} raises the unknown {name}"


def test_api_is_as_recorded() -> None:
    recorded = RECORDED.read_text("utf-8").splitlines()
    assert recorded_text().splitlines() == recorded, "if you mean this change, run `make api`"


def test_sync_client_is_up_to_date() -> None:
    is_same = sync_client.GENERATED.read_text("utf-8") == sync_client.generated_text()
    assert is_same, "run `make api`"


def test_both_packages_export_the_same_names() -> None:
    assert distlog.__all__ == client.__all__


def test_public_names_are_documented() -> None:
    gaps = [gap for public in public_names() for gap in gaps_of(public)]
    assert gaps == [], "document them, or add them to INTERNAL in docs/generate/public_api.py"


def test_planted_gaps_are_found() -> None:
    class Planted:
        __module__ = "distlog"

        def __init__(self) -> None:
            self.size = 0

        def grow(self, count: int) -> int:
            """Grow.

            Args:
                number: Renamed.

            Raises:
                Typo: Never.
            """
            return count

        def shrink(self, number: int, force: bool) -> None:
            """Shrink.  Takes the arguments of `grow`."""

    Planted.grow.__module__ = Planted.shrink.__module__ = "distlog"
    assert list(gaps_of(described("Planted", Planted))) == [
        "Planted lacks a summary",
        "Planted.size lacks a summary",
        "Planted.grow lacks Args: count",
        "Planted.grow does not take number",
        "Planted.grow lacks Returns",
        "Planted.grow raises the unknown Typo",
        "Planted.shrink lacks Args: force",
    ]


def test_sync_classes_match_the_async_ones() -> None:
    def shape(public: PublicName) -> dict[str, list[str]]:
        return {
            each.name.replace("__anext__", "__next__"): [
                str(signature.replace(return_annotation=None)).replace("Sync", "")
                for signature in each.signatures
            ]
            for each in public.members
        }

    by_name = {each.name: each for each in public_names()}
    for name, public in by_name.items():
        if name.startswith("Sync"):
            assert shape(public) == shape(by_name[name.removeprefix("Sync")])
