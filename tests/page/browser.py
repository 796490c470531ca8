"""Opens the console in headless Chromium, and acts as its user."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from playwright.async_api import async_playwright, expect

from distlog.client import Client
from tests.support.process_cluster import ProcessCluster

# The first one has no window and no toolbar, and so needs the least CPU time.
PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser")
CHROMIUM = next(filter(None, map(shutil.which, PROGRAMS)), None)
TIMEOUT_MS = 30_000
# `at_follower` fails if this text has become markup.
HTML = '<img src=x onerror="alert(1)"><b id=injected>'
QUIET = (
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium on the PATH")


@asynccontextmanager
async def console(url: str, **options) -> AsyncIterator:
    """Yield a page.

    Afterwards, fail if a script threw, broke the content policy, opened an alert, or asked another
    host.
    """
    expect.set_options(timeout=TIMEOUT_MS)
    faults = []
    async with async_playwright() as playwright:
        # Chromium's sandbox does not start as root.
        browser = await playwright.chromium.launch(
            executable_path=CHROMIUM, args=QUIET, chromium_sandbox=os.geteuid() != 0
        )
        page = await (await browser.new_context(base_url=url, **options)).new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", faults.append)
        page.on("dialog", faults.append)
        page.on("request", lambda each: each.url.startswith(url) or faults.append(each))
        # Chromium also logs each response with an error status, which the page handles.
        page.on(
            "console",
            lambda each: (
                each.text.startswith("Failed to load resource") or faults.append(each.text)
            ),
        )
        try:
            yield page
        except BaseException as error:
            error.add_note(f"faults: {faults}\nthe page says: {await page.inner_text('body')}")
            raise
        finally:
            await browser.close()
    assert faults == [], faults


def at_follower(cluster: ProcessCluster, story, **options) -> None:
    async def run() -> None:
        cluster.serve_console()
        cluster.serve_kafka()
        cluster.start()
        leader = await cluster.leader()
        url = next(node.console_url for node in cluster if node.node_id != leader)
        async with Client(cluster.addresses) as client, console(url, **options) as page:
            await story(page, client)
            assert await page.locator("#injected, img[src=x]").count() == 0

    asyncio.run(run())


async def press(place, name: str) -> None:
    await place.get_by_role("button", name=name, exact=True).click()


async def follow(page, name: str) -> None:
    await page.get_by_role("link", name=name, exact=True).click()


async def shows(page, text: str) -> None:
    await expect(page.locator("#view")).to_contain_text(text)


async def fill_in(page, opener: str, action: str, **fields: str) -> None:
    await press(page, opener)
    dialog = page.get_by_role("dialog")
    for name, value in fields.items():
        await dialog.locator(f"[name={name}]").fill(value)
    await press(dialog, action)
