"""An operator repairs groups and jobs in a real browser, behind a real nginx.

All stories share one node, one proxy and one browser.
"""

import asyncio
import csv
import io
import json
import re
import time
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from confluent_kafka import Producer
from playwright.async_api import expect

from distlog.client import Client, Rule
from distlog.records.partitions import partition_of_key
from tests.page.browser import console, fill_in, follow, needs_chromium, press, shows
from tests.page.nginx import PREFIX, SESSION_ENDED, needs_nginx, nginx
from tests.page.steps import fail_jobs, letter_rows, offsets, work, write
from tests.support.console import Api, texts
from tests.support.process_cluster import ProcessCluster

pytestmark = [needs_chromium, needs_nginx]

# 02:30 in Berlin, before and after the end of summer time.
FIRST_MS = 1_761_438_600_000
SECOND_MS = FIRST_MS + 3_600_000
STORIES = []


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A function that runs a story."""
    directory = tmp_path_factory.mktemp("repairs")
    cluster = ProcessCluster(directory, ["n1"])
    cluster.serve_console()
    cluster.serve_kafka()
    try:
        cluster.start()
        asyncio.run(cluster.leader())
        with nginx(cluster["n1"], directory) as origin, asyncio.Runner() as runner:
            url = origin + PREFIX
            stack = AsyncExitStack()

            async def begin():
                page = await stack.enter_async_context(console(url, timezone_id="Europe/Berlin"))
                return SimpleNamespace(
                    page=page,
                    dialog=page.get_by_role("dialog"),
                    toast=page.locator("#toast"),
                    open=lambda path: page.goto(url + path),
                    api=Api(url),
                    client=await stack.enter_async_context(Client(cluster.addresses)),
                    node=cluster["n1"],
                    directory=directory,
                )

            world = runner.run(begin())
            try:
                yield lambda story: runner.run(story(world))
            finally:
                runner.run(stack.aclose())
    finally:
        cluster.close()


def story(function):
    STORIES.append(function)
    return function


def stick_group(api, topic, group):
    """Leave a group at the end of two partitions, and at the bad record 17 of the third."""
    api.call("POST", "topics", {"name": topic, "partition_count": 3})
    for partition in range(3):
        write(api, topic, ["good"] * 17 + ["poison"] + ["good"] * 22, partition=partition)
    api.call("POST", f"groups/{group}/reset", {"topic": topic, "to": "latest"})
    stuck = {"topic": topic, "partitions": [2], "to": "offset", "offset": "17"}
    api.call("POST", f"groups/{group}/reset", stuck)


@story
async def stuck_group_skips_one_record(world):
    page, dialog = world.page, world.dialog
    stick_group(world.api, "orders", "billing")
    await world.open("/groups")
    await expect(page.locator("tr", has_text="billing")).to_contain_text("23")
    await follow(page, "billing")
    await press(page, "Lag")
    row = page.locator("tbody tr").first
    await expect(row.locator("td")).to_contain_text(["orders", "2", "17", "40", "23", "s"])
    await expect(row.locator("td").nth(5)).to_have_text(re.compile(r"\d m?s"))
    await press(row, "Skip…")
    await expect(dialog.locator("pre")).to_have_text("poison")
    await press(dialog, "Skip record")
    await expect(world.toast).to_have_text("Skipped offset 17 of orders:2.")
    assert offsets(world.api, "billing") == ["40", "40", "18"]

    await expect(row.locator("td").nth(2)).to_have_text("18")
    await press(row, "Skip…")
    await expect(dialog).to_be_visible()
    moved = {"topic": "orders", "partitions": [2], "to": "offset", "offset": "30"}
    world.api.call("POST", "groups/billing/reset", moved)
    await press(dialog, "Skip record")
    await expect(dialog).to_contain_text("has moved to other offsets meanwhile")
    assert offsets(world.api, "billing") == ["40", "40", "30"]


@story
async def reset_shows_what_will_happen(world):
    page, dialog = world.page, world.dialog
    stick_group(world.api, "visits", "stats")
    await world.open("/groups/stats")
    await press(page.locator("tbody tr").nth(1), "Reset…")
    await press(dialog, "Reset")
    await expect(dialog.locator("pre")).to_have_text("visits:1  40 → 0")
    await dialog.locator("[name=to]").select_option("offset")
    await expect(dialog.locator("pre")).to_have_count(0)
    await dialog.locator("[name=offset]").fill("5")
    button = dialog.get_by_role("button", name="Reset")
    # The time to read the first preview must be over.
    await expect(button).to_be_enabled()
    await page.clock.install()
    try:
        # A busy browser needs a while to get there, and the clock cannot go back.
        await page.clock.pause_at(await page.evaluate("Date.now()") / 1000 + 60)
        await page.keyboard.press("Enter")
        await expect(dialog.locator("pre")).to_have_text("visits:1  40 → 5")
        await page.keyboard.press("Enter")
        await expect(button).to_be_disabled()
        assert offsets(world.api, "stats") == ["40", "40", "17"]
    finally:
        await page.clock.resume()
        await page.clock.set_system_time(time.time())
    await press(dialog, "Reset")
    await expect(world.toast).to_have_text("Reset 1 partition.")
    assert offsets(world.api, "stats") == ["40", "5", "17"]


@story
async def group_names_its_lost_records(world):
    stick_group(world.api, "clicks", "late")
    world.api.call("DELETE", "topics/clicks/records")
    await world.open("/groups/late")
    await shows(world.page, "The group has lost 23 records")
    await shows(world.page, "clicks:2 from offset 17 to 39")


@story
async def corrected_letter_runs_once(world):
    page, dialog, client = world.page, world.dialog, world.client
    await fail_jobs(client, "mail", "senders", b"ann", b"bob", b"eve", partition_count=8)
    await world.open("/queues")
    await follow(page, "senders")
    await expect(letter_rows(page)).to_have_count(3)
    await letter_rows(page).nth(1).get_by_role("link").click()
    await fill_in(page, "Edit and send again", "Write", key="sku-2", value="bob@example.org")
    await expect(letter_rows(page).get_by_role("link")).to_contain_text([" · 2", " · 0"])
    (job,) = await work(client, "mail", "senders")
    assert (job.value, job.partition) == (b"bob@example.org", partition_of_key(b"sku-2", 8))
    assert partition_of_key(b"sku-1", 8) != job.partition
    assert not job.headers

    await page.go_back()
    await fill_in(page, "Edit and send again", "Write")
    await expect(dialog).to_contain_text("sent back or skipped already")
    assert (await client.redrive_queue("senders")).sent_count == 2
    assert [each.value for each in await work(client, "mail", "senders")] == [b"ann", b"eve"]


@story
async def letters_show_their_new_error(world):
    page, client = world.page, world.client
    await fail_jobs(client, "fax", "faxers", b"ann")
    await world.open("/queues/faxers")
    await expect(letter_rows(page)).to_contain_text("no address")
    # The page must not see the moment without letters.
    is_repeated = asyncio.Event()

    async def hold(route):
        await is_repeated.wait()
        await route.continue_()

    await page.route("**/v1/queues/faxers", hold)
    await client.redrive_queue("faxers")
    await work(client, "fax", "faxers", "no paper")
    is_repeated.set()
    await expect(letter_rows(page)).to_contain_text("no paper")
    await page.unroute_all(behavior="wait")

    await client.configure_topic("fax", configs={"cleanup.policy": "compact"})
    await fill_in(page, "Send back…", "Write")
    await expect(world.dialog).to_contain_text("its topic is compacted")


@story
async def topic_protects_its_queues(world):
    page, dialog = world.page, world.dialog
    await fail_jobs(world.client, "sms", "texters", b"ann")
    write(world.api, "sms", ["a", "b"])
    await world.open("/topics/sms/settings")
    await press(page, "Delete topic")
    await expect(dialog).to_contain_text("texters reads this topic, and has 2 unfinished jobs")
    await page.keyboard.press("Escape")
    await page.locator("[name=record_size_max]").fill("1")
    await press(page, "Save")
    await expect(dialog).to_contain_text("will still keep")
    await expect(dialog).not_to_contain_text("Other records")
    await page.keyboard.press("Escape")
    await page.locator("[name=retention_age_ms]").fill("1")
    await press(page, "Save")
    await expect(dialog).to_contain_text("Other records are permanently deleted")

    await world.open("/topics/sms.dead/settings")
    await press(page, "Delete topic")
    await expect(dialog).to_contain_text("texters keeps its dead letters here, and has 1 dead")
    await page.keyboard.press("Escape")
    await page.locator("[name=cleanup_policy]").select_option("compact")
    await press(page, "Save")
    await dialog.get_by_label("compaction permanently deletes").check()
    await press(dialog, "Change")
    await expect(dialog).to_contain_text("cannot be compact while a queue uses the topic")


@story
async def tombstone_reaches_each_partition_with_the_key(world):
    page, dialog, api = world.page, world.dialog, world.api
    settings = {"configs": {"cleanup.policy": "compact"}}
    api.call("POST", "topics", {"name": "patients", "partition_count": 4, "settings": settings})
    other = (partition_of_key("zoë".encode(), 4) + 1) % 4
    record = {"key": {"text": "zoë"}, "value": {"text": "private"}}
    api.call("POST", "topics/patients/batches", {"records": [record], "partition": other})
    await world.open("/topics/patients")
    await press(page, "Write a record")
    await dialog.locator("[name=key]").fill("zoë")
    await dialog.locator("[name=tombstone]").check()
    await press(dialog, "Write")
    await expect(world.toast).to_contain_text(f"also deleted in partition {other}")
    assert texts(api.get("topics/patients/records", partition=other)["records"]) == [
        "private",
        None,
    ]


@story
async def edited_copy_is_what_was_typed(world):
    page, dialog, api = world.page, world.dialog, world.api
    api.call("POST", "topics", {"name": "prices", "partition_count": 8})
    api.call("POST", "topics", {"name": "copies"})
    tombstone = {"key": {"text": "sku-1"}, "value": None}
    old = api.call("POST", "topics/prices/batches", {"records": [tombstone]})["partition"]
    await world.open(f"/topics/prices?partition={old}&offset=0&open=1")
    fields = {"key": "sku-2", "value": "99", "headers": "source=web"}
    await fill_in(page, "Edit and send again", "Write", **fields)
    await expect(dialog.get_by_role("alert")).to_contain_text("with a colon")
    await dialog.locator("[name=headers]").fill("source: web")
    await press(dialog, "Write")
    await expect(world.toast).to_contain_text("Written")
    home = partition_of_key(b"sku-2", 8)
    (record,) = api.get("topics/prices/records", partition=home)["records"]
    assert (texts([record]), record["headers"][0]["name"]) == (["99"], "source")

    await world.open(f"/topics/prices?partition={home}&offset=0&open=1")
    await fill_in(page, "Send to another topic…", "Continue", topic="copies")
    await press(dialog, "Write")
    await expect(page.locator("h1")).to_have_text("copies")
    assert texts(api.get("topics/copies/records")["records"]) == ["99"]


@story
async def failure_after_escape_is_shown(world):
    page = world.page
    await world.client.create_topic("doomed")
    await world.open("/topics/doomed")
    held = asyncio.Queue()
    await page.route("**/batches", held.put)
    await fill_in(page, "Write a record", "Write", value="x")
    route = await held.get()
    await page.keyboard.press("Escape")
    await expect(page.locator("dialog")).to_have_count(0)
    await world.client.delete_topic("doomed")
    await route.continue_()
    await expect(world.toast).to_contain_text("That has failed")
    await page.unroute_all(behavior="wait")


@story
async def search_finds_what_it_is_asked_for(world):
    page, api = world.page, world.api
    await world.client.create_topic("people")
    value = json.dumps({"name": "ann", "discount": float("nan"), "note": "\ud83d"})
    await world.client.produce("people", value.encode(), key=b"cust-7", headers=[("via", b"web")])
    write(api, "people", ['{"name": "cut off'])
    for query in "key=CUST-7", "header=VIA&header_value=WEB", "field=name&field_value=ANN":
        await world.open(f"/search?topic=people&ignore_case=true&{query}")
        await shows(page, "1 match in")
    await shows(page, "looks like JSON, but could not be parsed")

    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}
    schema = {"type": "record", "name": "Bill", "fields": [{"name": "sum", "type": decimal}]}
    registered = await world.client.register_schema("people-value", json.dumps(schema))
    bill = {"json": '{"sum": "12.50"}', "schema_id": registered.schema_id}
    api.call("POST", "topics/people/batches", {"records": [{"value": bill}]})
    await world.open("/search?topic=people&field=sum&field_value=12.5")
    await shows(page, "1 match in")


@story
async def times_show_their_zone(world):
    page = world.page
    await world.client.create_topic("night")
    records = [{"value": {"text": "x"}, "timestamp_ms": each} for each in (FIRST_MS, SECOND_MS)]
    world.api.call("POST", "topics/night/batches", {"records": records})
    await world.open("/topics/night")
    times = page.locator(".opens td:nth-child(3)")
    await expect(times).to_contain_text(["02:30:00.000 +01:00", "02:30:00.000 +02:00"])
    await world.open(f"/search?topic=night&from_time_ms={SECOND_MS}")
    await press(page, "Search")
    await expect(page).to_have_url(re.compile(f"order=newest.*from_time_ms={SECOND_MS}"))
    await press(page, "UTC")
    await expect(times).to_have_text(["2025-10-26 01:30:00.000 UTC"])
    await page.get_by_label("From (UTC)").fill("2025-10-26T00:30")
    await press(page, "Search")
    await expect(page).to_have_url(re.compile(f"from_time_ms={FIRST_MS}"))
    await press(page, "Local time")


@story
async def csv_marks_each_changed_cell(world):
    await world.client.create_topic("weather")
    write(world.api, "weather", ["-5.5", "-5+A1", "Ulm;-1.5", "it's dry", "\0\0\x12g"])
    await world.client.produce("weather", b"", headers=[("a", b";=1")])
    data = world.api.send("GET", "topics/weather/export?format=csv").content
    *rows, last = csv.DictReader(io.StringIO(data.decode("utf-8-sig"), newline=""))
    assert [(each["value"], each["value_encoding"]) for each in rows] == [
        ("-5.5", "text"),
        ("'-5+A1", "guarded text"),
        ("Ulm;'-1.5", "guarded text"),
        ("it's dry", "text"),
        ("AAASZw==", "base64"),
    ]
    assert ";" not in last["headers"]
    assert ";=1" in str(json.loads(last["headers"]))


@story
async def each_transaction_names_its_topics(world):
    await world.client.create_topic("ledger")
    producers = []
    for number in range(24):
        settings = {"bootstrap.servers": world.node.kafka_address, "transactional.id": f"t{number}"}
        producers.append(Producer(settings))

    def begin(producer):
        producer.init_transactions(30)
        producer.begin_transaction()
        producer.produce("ledger", b"x")
        producer.flush(30)

    await asyncio.gather(*(asyncio.to_thread(begin, each) for each in producers))
    await world.open("/transactions")
    await expect(world.page.get_by_role("cell", name="ledger:0")).to_have_count(24)
    for producer in producers:
        producer.abort_transaction(30)


@story
async def frozen_node_raises_a_warning(world):
    page = world.page
    await world.open("/cluster")
    await expect(page.locator(".health")).to_have_text("1 of 1 up")
    world.node.pause()
    try:
        await expect(page.get_by_text("has stopped answering")).to_be_visible(timeout=10_000)
        await expect(page.get_by_text("All checks pass")).to_be_hidden()
    finally:
        world.node.resume()
    await expect(page.get_by_text("has stopped answering")).to_be_hidden()


@story
async def proxy_passes_slashes_and_ends_sessions(world):
    page, api = world.page, world.api
    await world.client.register_schema("common/money", '"long"')
    await world.open("/registry")
    await follow(page, "common/money")
    await shows(page, '"long"')
    await follow(page, "Topics")
    await shows(page, "default")
    (world.directory / SESSION_ENDED).touch()
    try:
        await shows(page, "Your session there may have ended")
        await expect(page.locator(".health")).to_have_text("Signed out")
    finally:
        (world.directory / SESSION_ENDED).unlink()

    direct = Api(world.node.console_url)
    for path in "topics", "topics/default/tail", "topics/default/export":
        head = direct.send("HEAD", path)
        assert (head.status_code, head.content) == (200, b"")
        assert head.headers["date"].endswith("GMT")
    large = api.send("GET", "openapi.json")
    plain = api.send("GET", "openapi.json", headers={"Accept-Encoding": "gzip;q=0"})
    assert large.headers["content-encoding"] == "gzip"
    assert "content-encoding" not in plain.headers
    assert large.json() == plain.json()


@story
async def restricted_user_repairs_only_with_the_rights(world):
    page, dialog, client = world.page, world.dialog, world.client
    stick_group(world.api, "bills", "payers")
    await fail_jobs(client, "post", "carriers", b"ann")
    looks = [Rule("*", "*", "describe"), Rule("*", "group:*", "describe")]
    looks += [Rule("*", "cluster:*", "administer"), Rule("*", "post.dead", "consume")]
    granted = list(looks)

    async def grant(*rules):
        granted.extend(rules)
        await client.change_policy(add=rules)

    await client.change_policy(add=looks, force=True)
    try:
        await world.open("/groups/payers")
        await shows(page, "Lag in time")
        await expect(page.get_by_role("button", name="Skip…")).to_have_count(0)
        skip = {"topic": "bills", "partitions": [2], "to": "offset", "offset": "18"}
        assert world.api.refusal("POST", "groups/payers/reset", skip) == (403, "NOT_AUTHORIZED")
        await grant(Rule("*", "group:payers", "administer"))
        await page.reload()
        await press(page, "Skip…")
        await expect(dialog).to_contain_text("offset 17")
        await expect(dialog).not_to_contain_text("poison")
        await press(dialog, "Skip record")
        await expect(world.toast).to_contain_text("Skipped offset 17")

        await world.open("/queues/carriers")
        await expect(page.get_by_role("button", name="Send back…")).to_have_count(0)
        await letter_rows(page).get_by_role("link").click()
        await fill_in(page, "Send to another topic…", "Continue", topic="bills")
        await press(dialog, "Write")
        await expect(dialog.get_by_role("alert")).to_contain_text("produce")
        await page.keyboard.press("Escape")
        await fill_in(page, "Edit and send again", "Write", value="ann@example.org")
        await expect(dialog.get_by_role("alert")).to_contain_text("administer")
        await grant(Rule("*", "group:carriers", "administer"))
        await press(dialog, "Write")
        await expect(dialog.get_by_role("alert")).to_contain_text("produce")
        await grant(Rule("*", "post", "produce"))
        await press(dialog, "Write")
        await shows(page, "There are none")
    finally:
        await client.change_policy(remove=granted, may_open=True, force=True)
    assert [each.value for each in await work(client, "post", "carriers")] == [b"ann@example.org"]


@pytest.mark.parametrize("function", STORIES, ids=lambda each: each.__name__)
def test_story(run, function):
    run(function)
