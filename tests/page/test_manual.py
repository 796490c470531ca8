"""On the manual's site, long lines stay in their box, and tables keep their columns."""

import asyncio
import sys

from tests.page.browser import console, needs_chromium
from tests.support.paths import ROOT

BUILD = """
import pathlib, sys
from docs.site.build import run_sphinx
sys.exit(run_sphinx(pathlib.Path(sys.argv[1]), "html"))
"""
LINES = ("short", "A long warning. " * 20, "x" * 300, "COLUMN  " * 30)
MEASURE = """boxes => boxes.map(box => ({
    wraps: box.clientHeight > boxes[0].clientHeight,
    scrolls: [box, box.firstChild].some(each => each.scrollWidth > each.clientWidth),
}))"""


@needs_chromium
async def test_long_lines_wrap_unless_aligned(tmp_path):
    source = tmp_path / "source"
    source.mkdir()
    blocks = "".join(f"```console\n{line}\n```\n" for line in LINES)
    (source / "README.md").write_text(f"# Start\n{blocks}")
    build = await asyncio.create_subprocess_exec(sys.executable, "-c", BUILD, source, cwd=ROOT)
    assert await build.wait() == 0

    async with console(tmp_path.as_uri()) as page:
        await page.goto((tmp_path / "html" / "README.html").as_uri())
        _, warning, word, table = await page.locator(".highlight").evaluate_all(MEASURE)
    assert warning == word == {"wraps": True, "scrolls": False}
    assert table == {"wraps": False, "scrolls": True}
