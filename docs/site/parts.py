"""Keeps the two parts of the site apart: the users' manual, and the internals for contributors.

Each part has its own navigation and its own search page.  A link leads to the other part.
"""

from typing import Any

from docutils import nodes
from sphinx.application import Sphinx

INTERNAL_SEARCH = "search-internals"
# The names of the pages for contributors begin like this.
INTERNAL = ("ARCHITECTURE", "docs/change/", "docs/decisions/", "tests/", INTERNAL_SEARCH)
# In Furo's navigation, this begins the last list of docs/README.md, which has these pages.
INTERNAL_CAPTION = '<p class="caption" role="heading"><span class="caption-text">Contribute<'


def show_one_part(
    app: Sphinx, page: str, template: str, context: dict[str, Any], doctree: nodes.document | None
) -> None:
    """Remove the other part from a page's navigation, and choose the page's search."""
    is_internal = page.startswith(INTERNAL)
    manual, caption, internals = context["furo_navigation_tree"].partition(INTERNAL_CAPTION)
    if is_internal:
        link = part_link(context["pathto"]("README"), "← The users' manual")
        context["furo_navigation_tree"] = link + caption + internals
    else:
        link = part_link(context["pathto"]("ARCHITECTURE"), "For contributors →")
        context["furo_navigation_tree"] = manual + link

    _, before, after = app.builder.relations.get(page, (None, None, None))
    for key, neighbour in ("prev", before), ("next", after):
        if neighbour and neighbour.startswith(INTERNAL) != is_internal:
            context[key] = None

    context["search_page"] = INTERNAL_SEARCH if is_internal else "search"
    context["search_label"] = "Search the internals" if is_internal else "Search the manual"
    context["internal_prefixes"] = INTERNAL


def part_link(url: str, label: str) -> str:
    return f'<ul class="other-part"><li><a class="reference" href="{url}">{label}</a></li></ul>'


def setup(app: Sphinx) -> None:
    app.config.html_additional_pages = {INTERNAL_SEARCH: "search.html"}
    # Furo builds its navigation at the default priority, 500.
    app.connect("html-page-context", show_one_part, priority=600)
