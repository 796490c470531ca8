"""The manual's site in a browser: its long lines, its navigation and its search."""

import asyncio
import sys
from urllib.parse import urlsplit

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


@needs_chromium
async def test_each_part_has_its_navigation_and_search(tmp_path):
    pages = {"Guides": "docs/use/guide", "Contribute": "ARCHITECTURE"}
    source = tmp_path / "source"
    (source / "docs/use").mkdir(parents=True)
    start = "# Start\n"
    for caption, name in pages.items():
        (source / f"{name}.md").write_text(f"# Page of {caption}\nAbout the journal.\n")
        start += f"```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{name}\n```\n"
    (source / "README.md").write_text(start)
    build = await asyncio.create_subprocess_exec(sys.executable, "-c", BUILD, source, cwd=ROOT)
    assert await build.wait() == 0

    # A search fetches its excerpts, which a browser refuses for a file's URL.
    site = "http://127.0.0.1"
    async with console(site) as page:

        async def serve(route):
            await route.fulfill(path=tmp_path / "html" / urlsplit(route.request.url).path[1:])

        await page.route("**/*", serve)
        await page.goto(f"{site}/README.html")
        for caption in pages:
            await page.locator(".sidebar-search").fill("journal")
            await page.keyboard.press("Enter")
            await page.get_by_text("Search finished").wait_for()
            found = await page.locator("ul.search a").all_text_contents()
            assert found == [f"Page of {caption}"]
            assert await page.locator(".sidebar-tree .caption").all_text_contents() == [caption]
            await page.locator(".other-part a").click()
        assert await page.locator("h1").inner_text() == "Start"
