"""The settings of Sphinx.  build.py prepares the pages, and runs it."""

from pathlib import Path

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

from distlog import __version__

project = "distlog"
release = __version__
root_doc = "README"
extensions = ["myst_parser", "docs.site.parts"]
templates_path = ["templates"]

# Headings get the same anchors as on GitHub.
myst_heading_anchors = 6
myst_enable_extensions = ["deflist"]
# Smart quotes would turn the hyphens of a flag into a dash.
smartquotes = False
highlight_language = "none"
# Some blocks name a format of distlog as their language, and others are fragments.
suppress_warnings = ["misc.highlighting_failure"]

# In a docstring, `name` becomes a link if the reference has that name.
default_role = "py:obj"
python_maximum_signature_line_length = 80
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"distlog {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_js_files = ["manual.js"]
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_copy_source = False
html_show_copyright = False
html_domain_indices = False


def link_across_modules(app: Sphinx, doctree: nodes.document) -> None:
    """Let the name of a class find that class in any module, such as `distlog.errors`."""
    for link in doctree.findall(pending_xref):
        if link.get("refdomain") == "py" and link["reftarget"][:1].isupper():
            link["refspecific"] = True


def setup(app: Sphinx) -> None:
    app.connect("doctree-read", link_across_modules)
