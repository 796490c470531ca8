"""An operator finds out why jobs fail, in a real browser."""

import pytest
from playwright.async_api import expect

from distlog.client import Rule
from tests.page.browser import HTML, at_follower, follow, needs_chromium, press, shows
from tests.support.process_cluster import NODE_IDS

pytestmark = needs_chromium


@pytest.fixture
def cluster(make_cluster):
    """Nodes that keep their leader if the machine stalls: only it knows the jobs' last errors."""
    return make_cluster(NODE_IDS, "--election-timeout-min-s=10", "--election-timeout-max-s=12")


async def fail_some(client, delayed_count=0):
    """Leave a queue with a retried job that blocks two others, a dead letter, and delayed jobs."""
    await client.create_topic("mail")
    for key, value in ("ann", "first"), ("ann", "second"), ("ann", "third"), ("bob", "nobody"):
        await client.produce("mail", value.encode(), key=key.encode())
    async with client.queue("mail", group="senders", ordered=True) as jobs:
        await (await anext(jobs)).retry(600, f"smtp is down {HTML}\nthe second line")
        await (await anext(jobs)).reject(f"no address {HTML}")
    for _ in range(delayed_count):
        await client.produce("mail", b"later", delay_s=3600)


def section(page, title):
    return page.locator("section").filter(has=page.get_by_role("heading", name=title, exact=True))


def test_queue_shows_why_its_jobs_fail(cluster):
    async def story(page, client):
        await fail_some(client, delayed_count=21)
        await page.goto("/queues")
        await follow(page, "senders")
        jobs = section(page, "Jobs").locator("tbody tr")
        await expect(jobs.first.locator("td")).to_contain_text(
            ["mail · 0 · 0", "retried", "1", "2", "min", f"smtp is down {HTML}"]
        )
        await expect(section(page, "Latest dead letters")).to_contain_text(f"no address {HTML}")

        folded = jobs.first.locator("pre"), page.get_by_text("distlog.resume.enable")
        for each in folded:
            await expect(each).to_be_hidden()
        await jobs.first.locator("summary").click()
        await page.get_by_role("heading", name="Settings").click()
        # A refresh closes neither.
        await client.produce("mail", b"later", delay_s=3600)
        await expect(page.locator(".stats dd").nth(2)).to_have_text("23")
        for each in folded:
            await expect(each).to_be_visible()
        await expect(folded[0]).to_contain_text("the second line")

        await follow(page, "Next")
        await expect(jobs).to_have_count(3)
        await follow(page, "First")
        await follow(page, "mail · 0 · 0")
        await expect(page.locator(".record pre").last).to_have_text("first")

    at_follower(cluster, story)


def test_operator_cancels_a_blocking_job(cluster):
    async def story(page, client):
        dialog = page.get_by_role("dialog")
        rows = section(page, "Jobs").locator("tbody tr")
        await fail_some(client)
        await client.produce("mail", b"reminder", key=HTML.encode(), delay_s=3600)
        await page.goto("/queues/senders")
        await expect(page.locator(".heading .badge")).to_have_text(["ordered"])
        await expect(rows.locator(".job-key")).to_have_text(["ann", HTML])
        async with client.queue("mail", group="senders") as jobs:
            await press(page, "Retry all")
            await press(dialog, "Retry now")
            job = await anext(jobs)
            assert (job.value, job.attempt) == (b"first", 2)
            await job.retry(600, "it is junk")
            await shows(page, "it is junk")
            await expect(rows.first.get_by_role("button", name="Cancel")).to_be_in_viewport(ratio=1)

            await press(rows.first, "Cancel")
            await expect(dialog).to_contain_text("Its key continues with 2 blocked jobs")
            await press(dialog, "Cancel job")
            assert (await anext(jobs)).value == b"second"
            await expect(rows.first.locator("td")).to_contain_text(["mail · 0 · 1", "running"])

            await press(page, "Pause")
            await press(dialog, "Pause")
            await expect(page.locator(".heading .badge")).to_have_text(["ordered", "paused"])
            await press(rows.last, "Retry")
            await press(dialog, "Retry now")
            await press(page, "Resume")
            await press(dialog, "Resume")
            assert (await anext(jobs)).value == b"reminder"

        await page.goto("/topics/mail")
        await follow(page, "Settings")
        await page.locator("[name=partitions]").fill("4")
        await press(page, "Save")
        await expect(dialog).to_contain_text("An ordered queue reads this topic")

    at_follower(cluster, story)


@pytest.mark.full
def test_retry_of_all_works_with_long_keys(cluster):
    async def story(page, client):
        await client.create_topic("mail")
        for _ in range(80):
            await client.produce("mail", b"a letter", key=b"k" * 4000)
        async with client.queue("mail", group="senders") as jobs:
            for _ in range(80):
                (await anext(jobs)).retry(600)
        await page.goto("/queues/senders")
        await press(page, "Retry all")
        await press(page.get_by_role("dialog"), "Retry now")
        await expect(page.locator(".stats dd").first).to_have_text("80")

    at_follower(cluster, story)


def test_errors_need_the_rights_of_the_viewer(cluster):
    async def story(page, client):
        reads_jobs = Rule("*", "mail", "consume")
        reads_letters = Rule("*", "mail.dead", "consume")
        others = [
            Rule("*", "*", "describe"),
            Rule("*", "cluster:*", "administer"),
            Rule("*", "group:*", "*"),
        ]
        await fail_some(client)
        await client.change_policy(add=[*others, reads_jobs], force=True)
        await page.goto("/queues/senders")
        await shows(page, "smtp is down")
        await shows(page, "It needs the right consume on the topic mail.dead")
        await client.change_policy(add=[reads_letters], remove=[reads_jobs], force=True)
        await page.reload()
        await shows(page, "It needs the right consume on the queue and its topics")
        await shows(page, "no address")

    at_follower(cluster, story)


def test_queue_shows_the_dead_letters_of_each_topic(cluster):
    async def story(page, client):
        for topic in "mail", "pay":
            await client.create_topic(topic)
            await client.produce(topic, topic.encode())
        worker = client.queue(["mail", "pay"], group="office", until_empty=True)
        await worker.run(lambda job: job.reject(f"no {job.topic} today"))
        await page.goto("/queues")
        await follow(page, "office")
        letters = section(page, "Latest dead letters").locator("tbody tr")
        await expect(letters).to_have_count(2)
        of_pay = letters.filter(has_text="no pay today")
        await expect(of_pay).to_contain_text("pay.dead · 0 · 0")
        await of_pay.get_by_role("button", name="Send back").click()
        await page.get_by_role("dialog").get_by_role("button", name="Write").click()
        await expect(letters).to_have_count(1)
        await expect(letters).to_contain_text("mail.dead · 0 · 0")

    at_follower(cluster, story)
