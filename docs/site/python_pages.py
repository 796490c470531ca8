"""The reference of the Python API, in reStructuredText, from the list of public names."""

import re
import textwrap

from sphinx.ext.napoleon import Config, GoogleDocstring

from docs.generate.public_api import PublicName, public_names

# The title of each page, and a pattern for its names.  A name goes to the first page that matches.
PAGES = {
    "SyncClient": r"SyncClient$",
    "Client": r"Client$|client\.tls",
    "Records": r"NULL|Batch|Headers|(New)?Record|TimePosition|partition_of",
    "Producers": r"(Sync)?Producer|client\.producing",
    "Consumers and groups": r"(Sync)?(Consumer|Group)|OffsetReset|TopicPartition",
    "Queues": r"(Sync)?Queue|Job|Confirmation|Redrive",
    "Tables and scans": r"(Sync)?Table|Change|Scan|client\.tables",
    "Transactions": r"(Sync)?Transaction",
    "Schemas": r"Schema|Encoder",
    "Embedded log": r"open|node\.",
    "Topics and administration": r"(?!errors|testing)",
    "Errors": r"errors",
    "Testing": r"testing",
}
INDEX = """\
Python API
==========

.. py:currentmodule:: distlog

Begin with `SyncClient`, or with `Client` in a program with ``async``.  Both have the same methods,
which return most of the other classes.  `open` gives a client without a server.
The :ref:`index <genindex>` lists all names.

.. toctree::
   :titlesonly:

"""
# An indented block after an empty line.
EXAMPLE = re.compile(r"\n\n(?=    )")


def python_pages() -> dict[str, str]:
    """Return the pages by their paths below docs/reference."""
    pages = {"python/index.rst": INDEX}
    # Classes with methods come before plain values.
    names = sorted(public_names(), key=lambda each: not any(one.signatures for one in each.members))
    for title in PAGES:
        file = title.lower().replace(" ", "-")
        entries = [entry(each) for each in names if title_of(each) == title]
        pages[f"python/{file}.rst"] = "\n".join([title, "=" * len(title), "", *entries])
        pages["python/index.rst"] += f"   {file}\n"
    return pages


def title_of(public: PublicName) -> str:
    name = public.path.removeprefix("distlog.")
    return next(title for title, pattern in PAGES.items() if re.match(pattern, name))


def entry(public: PublicName) -> str:
    module = public.path.rpartition(".")[0]
    return f".. py:currentmodule:: {module}\n\n{directive(public)}"


def directive(public: PublicName) -> str:
    """Return the description of a name and its members, with a line for each overload."""
    first, *lines = [f"{public.name}{each}" for each in public.signatures] or [public.name]
    if public.is_async:
        lines.append(":async:")
    if public.kind == "exception":
        lines += ["", f"A subclass of `{public.type}`."]
    elif public.type:
        lines.append(f":type: {public.type}")
    elif public.path.startswith("distlog.testing_plugin."):
        lines += ["", "A pytest fixture, which needs no import."]
    doc = EXAMPLE.sub("\n\n.. code-block:: python\n\n", public.doc)
    # Napoleon would read a colon in a result's text as the end of a type.
    doc = doc.replace("\nReturns:\n", "\n:returns:\n")
    # In a docstring, an asterisk never begins an emphasis.
    doc = re.sub(r'(?<=[ "-])\*(?=[ "])', r"\\*", doc)
    lines += ["", str(GoogleDocstring(doc, Config(), what="function")), ""]
    lines += map(directive, public.members)
    body = textwrap.indent("\n".join(lines), "   ")
    return f".. py:{public.kind}:: {first}\n{body}"
