"""A user works with the console in a real browser, at a follower of three real nodes."""

import asyncio
import json
import re
from datetime import timedelta
from urllib.parse import quote

from confluent_kafka import Producer
from playwright.async_api import expect

from distlog.client import Rule
from tests.page.browser import (
    HTML,
    at_follower,
    fill_in,
    follow,
    needs_chromium,
    press,
    shows,
)
from tests.support.issuer import running_issuer
from tests.support.process_cluster import NODE_IDS

pytestmark = needs_chromium

GROUP = f"a/b?{HTML}"


async def write(client, topic: str, partition: int, values: list[str]) -> None:
    async with client.producer(topic) as producer:
        await producer.produce_batch([each.encode() for each in values], partition=partition)


def test_new_topic_shows_its_records(make_cluster):
    async def story(page, client):
        dialog = page.get_by_role("dialog")
        values = page.locator(".opens td:last-child")
        await page.goto("/")
        await shows(page, "curl -d hello")
        await follow(page, "Topics")
        await fill_in(page, "Create topic", "Create", name="default")
        await expect(dialog.get_by_role("alert")).to_contain_text("exists")
        await page.keyboard.press("Escape")
        await fill_in(
            page, "Create topic", "Create", name="orders", partitions="2", retention_age_ms="7"
        )
        await shows(page, "7 d")

        document = json.dumps({"id": 2**63 - 1, "note": HTML})
        await fill_in(
            page, "Write a record", "Write", key=HTML, value=document, headers=f"{HTML}: a:b"
        )
        await values.click()
        await expect(page.locator(".record pre").last).to_contain_text('"id": 9223372036854775807,')
        (stored,) = [each async for each in client.consume("orders", end="latest")]
        assert (stored.key, stored.value) == (HTML.encode(), document.encode())
        await expect(page.locator(".record dl")).to_have_text(f"{HTML}a:b")
        await follow(page, "Hex")
        await expect(page.locator(".record pre").last).to_contain_text("000000  7b 22 69 64")
        await follow(page, "Text")
        await client.produce("orders", b"newer", key=HTML.encode())
        await fill_in(page, "Look up a key", "Look up", key=HTML)
        await expect(page.locator(".record pre").last).to_have_text("newer")

        other = 1 - stored.partition
        await write(client, "orders", other, [f"record {each}" for each in range(100)])
        await page.goto(f"/topics/orders?partition={other}")
        await expect(values.first).to_have_text("record 99")
        await follow(page, "Older")
        await expect(values.first).to_have_text("record 74")
        await fill_in(page, "Jump to…", "Jump", offset="42")
        await page.reload()
        await expect(values.first).to_have_text("record 42")
        await fill_in(page, "Jump to…", "Jump", time="2020-01-01T00:00")
        await expect(values.first).to_have_text("record 0")
        await page.go_back()
        await expect(values.first).to_have_text("record 42")

    at_follower(make_cluster(), story)


def test_topic_is_changed_and_deleted(make_cluster):
    async def story(page, client):
        dialog = page.get_by_role("dialog")
        await client.create_topic("orders", partition_count=2, retention_age_ms=timedelta(days=7))
        await write(client, "orders", 0, ["a record"])
        await page.goto("/topics/orders")
        await follow(page, "Settings")
        for value, kept in (("true", "unfinished records, 7 d"), ("false", "7 d")):
            await page.locator("[name=trims_finished]").select_option(value)
            await press(page, "Save")
            await expect(dialog).to_contain_text(f"will keep: {kept}")
            await press(dialog, "Change")
            await expect(dialog).to_have_count(0)
            await page.reload()
            await expect(page.locator("[name=trims_finished]")).to_have_value(value)
        await page.locator("[name=configs]").fill("max.compaction.lag.ms=60000")
        await press(page, "Save")
        await expect(page.get_by_text("would erase nothing")).to_be_visible()
        await page.locator("[name=cleanup_policy]").select_option("compact")
        await press(page, "Save")
        await expect(dialog).to_contain_text("will keep: latest of each key")
        await press(dialog, "Change")
        await dialog.get_by_label("compaction permanently deletes").check()
        assert not (await client.describe_topic("orders")).is_compacted
        await press(dialog, "Change")
        await expect(dialog).to_have_count(0)
        compacted = await client.describe_topic("orders")
        assert compacted.is_compacted
        await page.reload()
        await page.locator("[name=partitions]").fill(str(len(compacted.partitions) + 1))
        await press(page, "Save")
        await press(dialog, "Change")
        await dialog.get_by_label("The topic is compacted").check()
        assert len((await client.describe_topic("orders")).partitions) == len(compacted.partitions)
        await press(dialog, "Change")
        await expect(dialog).to_have_count(0)
        assert len((await client.describe_topic("orders")).partitions) > len(compacted.partitions)
        await fill_in(page, "Delete topic", "Delete", name="order")
        await expect(dialog.get_by_role("alert")).to_be_visible()
        await dialog.locator("[name=name]").fill("orders")
        await page.keyboard.press("Enter")
        await expect(page).to_have_url(re.compile("/topics$"))
        assert [each.name for each in await client.list_topics()] == ["default"]

    at_follower(make_cluster(), story)


def test_search_groups_and_transactions_on_a_phone(make_cluster):
    cluster = make_cluster()

    async def story(page, client):
        async def fits() -> None:
            assert await page.evaluate("document.documentElement.scrollWidth") <= 375

        await client.create_topic("words", partition_count=3)
        for partition in range(3):
            words = [f"{HTML if each % 20 == 0 else 'hay'} {each}" for each in range(1000)]
            await write(client, "words", partition, words)
        await page.goto("/search")
        await page.get_by_label("Topic", exact=True).fill("words")
        await page.get_by_label("Find").fill(HTML)
        await page.keyboard.press("Enter")
        await shows(page, "The table shows the matches 1 to 100, the newest first.")
        await expect(page.locator(".opens")).to_have_count(100)
        await press(page, "Continue")
        await shows(page, "150 matches in 3,000 of 3,000 offsets")
        await expect(page.locator(".opens")).to_have_count(150)
        await fits()

        await client.reset_group(GROUP, topic="words", to="latest")
        await follow(page, "Groups")
        await follow(page, GROUP)
        await page.reload()
        await shows(page, "no members")
        await fill_in(page, "Reset offsets", "Reset")
        await expect(page.get_by_role("dialog")).to_contain_text("words:2  1,000 → 0")
        assert [each.lag for each in await client.list_groups()] == [0]
        await press(page.get_by_role("dialog"), "Reset")
        await expect(page.locator(".legend b")).to_have_text("3K")
        await fits()

        def begin() -> Producer:
            producer = Producer(
                {
                    "bootstrap.servers": cluster["n1"].kafka_address,
                    "transactional.id": HTML,
                    "log_level": 0,
                }
            )
            producer.init_transactions(30)
            producer.begin_transaction()
            producer.produce("words", b"open", partition=1)
            producer.flush(30)
            return producer

        producer = await asyncio.to_thread(begin)
        await follow(page, "Transactions")
        await shows(page, HTML)
        await shows(page, "words:1")
        await fits()
        await asyncio.to_thread(producer.abort_transaction, 30)
        await shows(page, "No open transactions")

    at_follower(cluster, story, viewport={"width": 375, "height": 700}, color_scheme="dark")


def test_console_follows_the_death_of_the_leader(make_cluster):
    cluster = make_cluster()

    async def story(page, client):
        values = page.locator(".opens td:last-child")
        await page.goto("/topics/default?live=1")
        await client.produce(b"before")
        await expect(values).to_have_text(["before"])
        dead = await cluster.leader()
        cluster.kill(dead)
        await client.produce(b"after")
        await expect(values).to_have_text(["after", "before"])

        await follow(page, "Cluster")
        await expect(page.get_by_role("row").filter(has_text=dead)).to_contain_text("down")
        await expect(page.locator(".notice").filter(has_text=dead)).to_be_visible()
        await expect(page.locator(".legend b").first).to_have_text(re.compile(r"\d"))
        old = await cluster.leader()
        await fill_in(page, "Transfer leadership", "Transfer")
        await expect(page.get_by_role("dialog")).to_have_count(0)
        assert await cluster.leader() != old
        (own,) = (node.node_id for node in cluster if page.url.startswith(node.console_url))
        await expect(page.locator(".legend b").first).to_have_text(re.compile(r"\d"))
        cluster.kill(*(name for name in NODE_IDS if name not in (dead, own)))
        await shows(page, "Leadernone")
        await expect(page.locator(".legend b")).to_have_text(["\N{EN DASH}"] * 6)
        cluster.kill(own)
        await shows(page, "does not answer")

    at_follower(cluster, story)


def test_login_by_token_gives_the_rights_of_its_group(make_cluster):
    async def story(page, client):
        await client.create_topic("secrets")
        rules = [Rule("root", "*", "*"), Rule("oidc-group:team", "default", "consume")]
        await client.change_policy(add=rules, force=True)
        await page.goto("/topics")
        await press(page.locator("#sidebar"), "Log in")
        await page.keyboard.type("a.b.c\n")
        await expect(page.get_by_role("alert")).to_contain_text("no signed JSON Web Token")
        await page.get_by_label("Token").fill(issuer.token("alice"))
        await page.keyboard.press("Enter")
        await expect(page.locator("td a")).to_have_text(["default"])
        await expect(page.locator("#sidebar")).to_contain_text("oidc:alice")
        await press(page.locator("#sidebar"), "Log out")
        await expect(page.locator("#sidebar")).to_contain_text("Log in")

    with running_issuer() as issuer:
        at_follower(make_cluster(["n1", "n2"], "--insecure-passwords", *issuer.flags), story)


def test_login_by_keyboard_gives_the_rights_of_the_user(make_cluster):
    async def story(page, client):
        await client.create_topic("secrets")
        await client.set_user("alice", "a secret")
        rules = [("*", "*", "*"), ("alice", "default", "consume"), ("alice", "default", "describe")]
        rules.append(("bob", "secrets", "deny-*"))
        await client.change_policy(add=[Rule(*each) for each in rules])
        await page.goto("/access")
        await shows(page, "SCRAM-SHA-256")
        await shows(page, "consume")
        denial = page.get_by_role("row").filter(has_text="bob").get_by_role("cell")
        await expect(denial).to_have_text(["bob", "denies", "everything", "secrets"])
        await client.change_policy(
            remove=[Rule(*rules[0])], add=[Rule("root", "*", "*")], force=True
        )

        await page.goto("/topics")
        await press(page.locator("#sidebar"), "Log in")
        await page.keyboard.type("alice")
        await page.keyboard.press("Tab")
        await page.keyboard.type("wrong\n")
        await expect(page.get_by_role("alert")).to_be_visible()
        await page.get_by_label("Password").fill("a secret")
        await page.keyboard.press("Enter")
        await expect(page.locator("td a")).to_have_text(["default"])
        assert await page.evaluate("document.cookie") == ""
        await follow(page, "default")
        await shows(page, "No records here")
        await expect(page.get_by_role("button", name="Write a record")).to_have_count(0)
        await follow(page, "Settings")
        await expect(page.locator("[name=partitions]")).to_be_disabled()
        await expect(page.locator("#view button")).to_have_count(0)

        await page.goto("/")
        await expect(page.locator("td a")).to_have_text(["default"])
        sections = ["Topics", "Search", "Groups", "Queues", "Schemas", "Transactions"]
        await expect(page.locator("#sidebar nav a")).to_have_text(sections)
        await expect(page.locator("#view button:not(.sort), [role=alert]")).to_have_count(0)
        await page.goto("/cluster")
        await shows(page, "It needs the right describe on the cluster")
        await press(page, "Log out")
        await expect(page.locator("#sidebar")).not_to_contain_text("alice")

    at_follower(make_cluster(NODE_IDS, "--insecure-passwords"), story)


def test_jobs_by_http_and_their_dead_letters(make_cluster):
    async def story(page, client):
        async def ask(method, path, status=200, **body):
            path = (
                f"/v1/{path}?group={quote(GROUP)}" if path.startswith("queues") else f"/v1/{path}"
            )
            response = await page.request.fetch(
                path, method=method, data=body, headers={"Idempotency-Key": "a"}
            )
            assert response.status == status, await response.text()
            return None if status == 204 else await response.json()

        async def take(**body):
            return (await ask("POST", "queues/-/take", topic="jobs", limit=9, **body))["jobs"]

        async def settle(jobs, action, status=204):
            receipts = [each["receipt"] for each in jobs]
            return await ask("POST", "queues/-/settle", status, receipts=receipts, action=action)

        await client.create_topic("jobs")
        await client.create_topic("dead", configs={"errors.deadletterqueue.group.enable": "true"})
        await ask("PATCH", "queues/-", 204, configs={"errors.deadletterqueue.topic.name": "dead"})
        later = {"records": [{"value": {"text": "later"}}], "delay_ms": 600_000}
        repeats = [await ask("POST", "topics/jobs/batches", 201, **later) for _ in range(2)]
        assert [each["duplicate"] for each in repeats] == [False, True]
        await write(client, "jobs", 0, ["good", "bad", "slow"])
        good, bad, slow = await take()
        await settle([good], "accept")
        assert (await settle([slow, good], "accept", 409))["metadata"] == {
            "receipt": good["receipt"]
        }
        await settle([bad], "reject")
        await settle([slow], "renew")

        await page.goto("/queues")
        await page.locator("#view td a").click()
        figures = page.locator(".stats dd")
        await expect(figures).to_contain_text(["0", "1", "1", "1"])
        await fill_in(page, "Send dead letters back", "Send back")
        await expect(page.locator("#toast")).to_have_text("Sent 1 dead letter back.")
        await expect(figures).to_contain_text(["1", "1", "1", "0"])
        (again,) = await take(wait_ms=5000)
        assert (again["value"]["text"], again["delivery_count"]) == ("bad", 1)
        await settle([again, slow], "accept")
        await ask("DELETE", "queues/-", 204)

    at_follower(make_cluster(NODE_IDS), story)


def test_no_advice_needs_a_leader_without_one(make_cluster):
    cluster = make_cluster(NODE_IDS)

    async def story(page, _client):
        await page.goto("/")
        await shows(page, "curl -d hello")
        cluster.kill(
            *(each.node_id for each in cluster if not page.url.startswith(each.console_url))
        )
        await shows(page, "Start a majority of the voters")
        await expect(page.locator("body")).not_to_contain_text("curl -d hello", timeout=30_000)
        await expect(page.locator("body")).not_to_contain_text("distlog cluster remove")

    at_follower(cluster, story)
