"""A user with a token and a quota works on a topic with Avro keys and values."""

import asyncio
import json

import pytest
from playwright.async_api import expect

from distlog.client import Client, Rule
from tests.page.browser import console, fill_in, follow, needs_chromium, press, shows
from tests.support.issuer import running_issuer

pytestmark = needs_chromium

CENTS = [{"name": "cents", "type": "long"}]
EVENT = [{"type": "record", "name": name, "fields": CENTS} for name in ("Paid", "Refunded")]
ORDER = {
    "type": "record",
    "name": "Order",
    "fields": [{"name": "id", "type": "long"}, {"name": "event", "type": EVENT}],
}
# JavaScript would round it.
LONG = 9_007_199_254_740_993
COUNT = 80
RATE = 50_000
VALUES = ".opens td:last-child"


def order(number, cents=LONG):
    return {"id": number, "event": {"Refunded": {"cents": cents}}}


class Visit:
    """The user's page, and an administrator's client."""

    def __init__(self, page, client):
        self.page = page
        self.client = client
        self.notice = page.locator("#quota")

    async def prepare(self):
        client = self.client
        await client.create_topic("orders", partition_count=2)
        await client.create_topic("notes")
        await client.produce("notes", b"x" * 4 * RATE)
        await client.produce("notes", b'{"tags":["a","b"]}', key=b"line\nbreak")
        key = await client.encoder("orders-key", '"string"')
        value = await client.encoder("orders-value", ORDER)
        for number in range(COUNT):
            await client.produce("orders", value(order(number)), key=key(f"c-{number}"))
        await client.change_policy(add=[Rule("*", "*", "*")], force=True)

    async def use_up_quota(self):
        """Read a record of four seconds beside the page."""
        url = "/v1/topics/notes/record?offset=0"
        assert (await self.page.request.get(url, headers={"Prefer": "wait=10"})).ok

    async def latest(self, key):
        """Return the last value of a key as a consumer decodes it."""
        found = {}
        async with self.client.consume("orders", end="latest") as records:
            async for record in records:
                name = await self.client.decode(record, key=True)
                found[name] = await self.client.decode(record, as_json=True)
        return found.get(key)

    async def downloaded(self, action):
        async with self.page.expect_download() as download:
            await action
        return (await (await download.value).path()).read_text()

    async def turn_pages(self):
        page = self.page
        for query in ("", "?partition=0"):
            await page.goto(f"/topics/orders{query}")
            await expect(page.locator(VALUES)).to_have_count(25)
            newest = await page.locator(VALUES).all_inner_texts()
            older = page.get_by_role("link", name="Older", exact=True)
            await older.press("Enter")
            await expect(page.locator(VALUES).first).not_to_have_text(newest[0])
            await expect(older).to_be_focused()
            await page.keyboard.press("Tab")
            await page.keyboard.press("Enter")
            await expect(page.locator(VALUES)).to_have_text(newest)
            await expect(page.locator(".pager [aria-disabled]:focus")).to_have_text("Newer")
            await follow(page, "Reverse")
            await expect(page.locator(VALUES)).to_have_text(newest[::-1])

    async def find(self):
        page = self.page
        for typed in ("c-17", '"c-17"'):
            await page.goto("/topics/orders")
            await fill_in(page, "Look up a key", "Look up", key=typed)
            await shows(page, '"id": 17')
        # Hold the search: the quota could recover while a busy machine loads the page.
        held = asyncio.Queue()
        await page.route("**/v1/topics/orders/*c-18*", lambda each: held.put_nowait(each), times=1)
        await page.goto("/search?topic=orders&key=c-18")
        search = await held.get()
        await self.use_up_quota()
        await search.continue_()
        await expect(self.notice).to_contain_text("consumer_byte_rate")
        await expect(page.locator(VALUES)).to_have_text([json.dumps(order(18))])
        await expect(self.notice).to_be_hidden()
        for topic, text, mark in (
            ("orders", '19,   "event": {     "Refunded"', '19, "event": {"Refunded"'),
            ("notes", '"tags": [ "a"', '"tags":["a"'),
            ("notes", r"e\nb", r"e\nb"),
        ):
            await page.get_by_label("Topic").fill(topic)
            await page.locator("[name=key]").fill("")
            await page.get_by_label("Find").fill(text)
            await press(page, "Search")
            await expect(page.locator("mark")).to_have_text([mark])

    async def write_beside_a_tail(self):
        page = self.page
        await page.goto("/topics/orders?live=1")
        await shows(page, '"id": 79')
        await self.use_up_quota()
        await fill_in(page, "Write a record", "Write", key="c-new", value='{"id": "seven"}')
        await expect(page.get_by_role("alert")).to_contain_text("id: expected long")
        await page.locator("[name=value]").fill(json.dumps(order(LONG)))
        await press(page, "Write")
        await expect(page.locator(VALUES).first).to_have_text(json.dumps(order(LONG)))
        assert await self.latest("c-new") == order(LONG)

    async def edit_and_export(self):
        page = self.page
        await page.goto("/topics/orders?key=c-3")
        await press(page, "Edit and send again")
        text = await page.locator("[name=value]").input_value()
        await page.locator("[name=value]").fill(text.replace('"id": 3', '"id": -3'))
        await press(page, "Write")
        await shows(page, '"id": -3')
        assert await self.latest("c-3") == order(-3)
        await page.locator(".disclosure").first.click()
        await self.use_up_quota()
        assert json.loads(await self.downloaded(follow(page, "Download value"))) == order(-3)
        await self.use_up_quota()
        await press(page, "Export…")
        lines = (await self.downloaded(press(page, "Export"))).splitlines()
        exported = [(each["key"], each["value"]) for each in map(json.loads, lines)]
        assert len(exported) == COUNT + 2
        assert exported[-2:] == [("c-new", order(LONG)), ("c-3", order(-3))]

    async def cancel_a_waiting_write(self):
        page = self.page
        await self.client.set_quota(subject="oidc:alice", producer_byte_rate=1)
        await page.request.post("/v1/topics/notes/records", data="x" * 100)
        await fill_in(page, "Write a record", "Write", key="never", value=json.dumps(order(0)))
        await expect(self.notice).to_contain_text("producer_byte_rate")
        await press(page, "Cancel")
        await expect(self.notice).to_be_hidden()
        assert await self.latest("never") is None

    async def see_what_the_lag_omits(self):
        await self.client.reset_group("billing", "latest", topic="orders", partitions=[0])
        left = (await self.client.describe_topic("orders")).partitions[1].high_watermark
        await follow(self.page.locator("#sidebar"), "Groups")
        await shows(self.page, "A lag leaves out")
        await follow(self.page, "billing")
        await shows(self.page, f"The lag leaves out {left} records in 1 partition of orders.")


@pytest.mark.full
def test_console_under_a_quota_with_a_token_and_avro(make_cluster):
    async def story(cluster, issuer):
        cluster.serve_console()
        cluster.start()
        leader = await cluster.leader()
        url = next(node.console_url for node in cluster if node.node_id != leader)
        async with Client(cluster.addresses) as client, console(url) as page:
            visit = Visit(page, client)
            await visit.prepare()
            await client.set_quota(
                subject="oidc:alice", consumer_byte_rate=RATE, request_percentage=25
            )
            await page.goto("/topics")
            await press(page.locator("#sidebar"), "Log in")
            await page.get_by_label("Token").fill(issuer.token("alice"))
            await page.keyboard.press("Enter")
            await expect(page.locator("#sidebar")).to_contain_text("Log out")
            await visit.turn_pages()
            await visit.find()
            await visit.write_beside_a_tail()
            await visit.edit_and_export()
            await visit.cancel_a_waiting_write()
            await visit.see_what_the_lag_omits()
            # As a login proxy does.
            await page.set_extra_http_headers({"Authorization": f"Bearer {issuer.token('bob')}"})
            await page.reload()
            await expect(page.locator("#sidebar")).to_contain_text("oidc:bob")
            await expect(page.locator("#sidebar")).not_to_contain_text("Log out")

    with running_issuer() as issuer:
        cluster = make_cluster(["n1", "n2"], "--insecure-passwords", *issuer.flags)
        asyncio.run(story(cluster, issuer))
