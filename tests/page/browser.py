"""Opens the console in headless Chromium."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from playwright.async_api import async_playwright, expect

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
TIMEOUT_MS = 30_000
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
    """Yield a page.  Afterwards, fail if a script threw, broke the content policy, opened an alert, or asked another host."""
    expect.set_options(timeout=TIMEOUT_MS)
    faults = []
    async with async_playwright() as playwright:
        # Chromium's sandbox does not start as root.
        browser = await playwright.chromium.launch(
            executable_path=CHROMIUM, args=QUIET, chromium_sandbox=os.geteuid() != 0
        )
        page = await browser.new_page(base_url=url, **options)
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
    assert faults == []
