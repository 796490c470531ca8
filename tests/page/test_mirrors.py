"""The console's view of a mirror topic, in a real browser."""

from playwright.async_api import expect

from distlog.client import Client
from distlog.state.configs import MIRROR_SOURCE, MIRROR_SYNCED
from tests.page.browser import console, fill_in, follow, needs_chromium, shows

CONFIGS = {MIRROR_SOURCE: "kafka/7", MIRROR_SYNCED: "1000"}


@needs_chromium
async def test_mirror_takes_no_writes_until_promotion(make_cluster):
    cluster = make_cluster(("n1",))
    cluster.serve_console()
    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses) as client, console(cluster["n1"].console_url) as page:
        await client.create_topic("orders", configs=CONFIGS)
        await page.goto("/")
        await shows(page, "1 mirror topic was last caught up")
        await follow(page, "Topics")
        await expect(page.locator("#view td .badge")).to_have_text("mirror")
        await follow(page, "orders")
        await shows(page, "read-only mirror of kafka/7")
        await shows(page, "gets its records from its source")
        writing = page.get_by_role("button", name="Write a record")
        await expect(writing).to_be_hidden()

        await follow(page, "Settings")
        await page.locator("[name=configs]").fill("segment.ms=5000")
        await expect(page.get_by_role("button", name="Empty topic")).to_be_hidden()
        await fill_in(page, "Save", "Change")
        await expect(page.locator("#toast")).to_have_text("Saved.")
        assert (await client.describe_topic("orders")).configs == CONFIGS | {"segment.ms": "5000"}

        await client.configure_topic("orders", configs=dict.fromkeys(CONFIGS))
        await expect(writing).to_be_visible()
        await expect(page.locator("#view")).not_to_contain_text("read-only mirror")
