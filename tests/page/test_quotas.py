"""The console's view of quotas, in a real browser."""

from playwright.async_api import expect

from distlog.client import Client
from tests.page.browser import console, follow, needs_chromium, shows

HTML = '<img src=x onerror="alert(1)">'


@needs_chromium
async def test_view_shows_limits_and_clients(make_cluster):
    cluster = make_cluster(("n1",))
    cluster.serve_console()
    cluster.start()
    await cluster.leader()
    async with (
        Client(cluster.addresses, client_id=HTML) as client,
        console(cluster["n1"].console_url) as page,
    ):
        await page.goto("/")
        await follow(page, "Quotas")
        await shows(page, "No quotas")
        await client.set_quota(client_id="*", consumer_byte_rate=1)
        for _ in range(2):
            await client.produce("", bytes(50_000))
        async with client.consume() as records:
            # The second record is due in half a day.
            await anext(aiter(records))
            for text in ("each id", HTML, "of 1 B/s"):
                await shows(page, text)
            await expect(page.locator("#view .badge.warning")).to_have_count(1)
