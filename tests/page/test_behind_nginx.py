"""The console shows the true state in a real browser, behind a real nginx, under a path prefix."""

import asyncio
import base64
import time
from urllib.parse import quote

import pytest
from confluent_kafka import Producer
from playwright.async_api import expect

from distlog.cli.main import main
from tests.page.browser import console, fill_in, follow, needs_chromium, press, shows
from tests.page.nginx import PREFIX, needs_nginx, nginx
from tests.support.console import Api
from tests.support.process_cluster import ProcessCluster, tls_flags

pytestmark = [needs_chromium, needs_nginx]

DAY_MS = 86_400_000
VALUES = ".opens td:last-child"


@pytest.fixture(scope="module")
def proxy(tmp_path_factory):
    """The URL of a proxy, and the node behind it."""
    directory = tmp_path_factory.mktemp("proxy")
    cluster = ProcessCluster(directory, ["n1"], ("--default-retention-age", "7d"))
    cluster.serve_console()
    cluster.serve_kafka()
    try:
        cluster.start()
        asyncio.run(cluster.leader())
        with nginx(cluster["n1"], directory) as url:
            yield url + PREFIX, cluster["n1"]
    finally:
        cluster.close()


def run(proxy, *stories) -> None:
    """Run stories in one browser, because starting it takes longer than most of them."""
    url, node = proxy

    async def scenario() -> None:
        # The page may ask for nothing outside its prefix.
        async with console(url) as page:
            for story in stories:
                await story(page, Api(url), node)

    asyncio.run(scenario())


def write(api: Api, topic: str, records: list[dict], **body) -> None:
    api.call("POST", f"topics/{topic}/batches", {"records": records, **body})


async def new_topic_keeps_what_the_dialog_shows(page, api, _node):
    await page.goto(api.url)
    await shows(page, f"curl -d hello {api.url}/v1/topics/default/records")
    for name, typed, kept_ms in (("usual", None, 7 * DAY_MS), ("empty", "", 0), ("zero", "0", 0)):
        await follow(page, "Topics")
        fields = {} if typed is None else {"retention_age_ms": typed}
        await fill_in(page, "Create topic", "Create", name=name, **fields)
        await expect(page).to_have_url(f"{api.url}/topics/{name}")
        assert api.get(f"topics/{name}")["settings"]["retention_age_ms"] == str(kept_ms)
    await follow(page, "Settings")
    await page.reload()
    await expect(page.get_by_placeholder("for ever")).to_have_value("")


async def back_works_after_the_skip_link(page, api, _node):
    await page.goto(f"{api.url}/topics")
    await shows(page, "default")
    await page.keyboard.press("Tab")
    await page.keyboard.press("Enter")
    await expect(page.locator("#view")).to_be_focused()
    await follow(page, "default")
    await expect(page.locator("h1")).to_have_text("default")
    await page.go_back()
    await expect(page.locator("h1")).to_have_text("Topics")


async def every_group_opens(page, api, _node):
    for name in ("..", "-", "a//b%2F?", "x\u202ey"):
        api.call(
            "POST", f"groups/-/reset?group={quote(name)}", {"to": "latest", "topic": "default"}
        )
        shown = name.replace("\u202e", "\\u202e")
        await follow(page, "Groups")
        await follow(page, shown)
        await page.reload()
        await shows(page, "no members")
        await expect(page.locator("h1")).to_have_text(shown)


async def hidden_bytes_are_visible(page, api, _node):
    keys = [(9).to_bytes(8), (10).to_bytes(8), b"a", b"a ", b"a\n", "a\u200b".encode()]
    headers = [{"name": "a\nb", "value": {"text": "one\ntwo"}}]
    record = {"value": {"text": "\u202egpj.exe"}, "headers": headers}
    api.call("POST", "topics", {"name": "bytes"})
    write(
        api,
        "bytes",
        [{**record, "key": {"base64": base64.b64encode(key).decode()}} for key in keys],
    )
    await page.goto(f"{api.url}/topics/bytes?offset=0")
    zeros = "binary" + "00 " * 7
    cells = page.locator("td.key")
    await expect(cells).to_have_text(
        [f"{zeros}09", f"{zeros}0a", "a", r"a\x20", r"a\n", r"a\u200b"]
    )
    assert await cells.first.evaluate("cell => cell.scrollWidth <= cell.clientWidth")
    await page.locator(VALUES).first.click()
    await expect(page.locator(".record pre").last).to_have_text(r"\u202egpj.exe")
    await expect(page.locator(".record dl")).to_have_text(r"a\nbone\ntwo")


async def newest_are_those_of_all_partitions(page, api, _node):
    api.call("POST", "topics", {"name": "orders", "partition_count": 12})
    began_ms = int(time.time() * 1000) - DAY_MS
    for partition in range(12):
        records = [
            {"value": {"text": f"order {number}"}, "timestamp_ms": began_ms + number}
            for number in range(partition, 360, 12)
        ]
        write(api, "orders", records, partition=partition)
    oldest = [f"order {number}" for number in range(360)]
    await page.goto(f"{api.url}/topics/orders")
    await expect(page.locator(VALUES)).to_have_text(oldest[::-1][:25])
    for order, expected in (("newest", oldest[::-1]), ("oldest", oldest)):
        await page.goto(f"{api.url}/search?topic=orders&q=order&order={order}")
        for count in (100, 200):
            await shows(page, f"The table shows the matches 1 to {count}, the {order} first.")
            await expect(page.locator(".badge")).to_have_text("stopped")
            assert await page.locator(VALUES).all_inner_texts() == expected[:count]
            await press(page, "Continue")


async def open_transaction_is_named(page, api, node):
    api.call("POST", "topics", {"name": "payments"})
    settings = {"bootstrap.servers": node.kafka_address, "transactional.id": "t", "log_level": 0}
    producer = Producer(settings)
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce("payments", b"open")
    producer.flush(30)
    write(api, "payments", [{"value": {"text": "paid"}}] * 5)
    await page.goto(f"{api.url}/topics/payments")
    await shows(page, "An open transaction holds back 6 records at the end of partition 0.")
    await shows(page, "No records to read yet")
    await page.goto(f"{api.url}/search?topic=payments&q=paid")
    await shows(page, "An open transaction keeps 6 records from the search.")
    producer.abort_transaction(30)


async def seven_tabs_follow_a_topic(page, api, _node):
    api.call("POST", "topics", {"name": "live"})
    tabs = [page, *[await page.context.new_page() for _ in range(6)]]
    for tab in tabs:
        await tab.goto(f"{api.url}/topics/live?live=1")
        await expect(tab.locator(".badge.good")).to_have_text("live")
    await fill_in(tabs[-1], "Write a record", "Write", value="news\u2028")
    for tab in tabs:
        await expect(tab.locator(VALUES)).to_have_text([r"news\u2028"])


def test_console_works_under_a_prefix(proxy):
    run(
        proxy,
        new_topic_keeps_what_the_dialog_shows,
        back_works_after_the_skip_link,
        every_group_opens,
    )


@pytest.mark.full
def test_records_are_shown_under_a_prefix(proxy):
    run(
        proxy,
        hidden_bytes_are_visible,
        newest_are_those_of_all_partitions,
        open_transaction_is_named,
    )


@pytest.mark.full
def test_live_tails_leave_connections_free(proxy):
    run(proxy, seven_tabs_follow_a_topic)


def test_proxy_passes_streams_large_bodies_and_origins(proxy):
    api = Api(proxy[0])
    api.call("POST", "topics", {"name": "large"})
    tail = api.events("topics/large/tail", size_max=1)
    next(tail)
    write(api, "large", [{"value": {"text": "x" * 600_000}}] * 2)
    assert next(tail)[2][0]["value"]["size"] == 600_000
    own = api.url.removesuffix(PREFIX)
    for origin, status in ((own, 200), (own.rpartition(":")[0], 403)):
        assert api.send("GET", "topics", headers={"Origin": origin}).status_code == status


def test_login_works_with_tls_on_both_sides(make_cluster, tmp_path):
    cluster = make_cluster(["n1"])
    pki = tmp_path / "pki"
    password = tmp_path / "password"
    node = cluster["n1"]
    assert (
        main(["certs", str(pki), "--nodes", "n1", "--clients", "admin", "--hosts", node.host]) == 0
    )
    cluster.secure(pki, "admin")
    cluster.serve_console()
    cluster.start()
    asyncio.run(cluster.leader())
    password.touch(0o600)
    password.write_text("a secret")
    flags = ["--server", node.address, *tls_flags(pki, "admin")]
    assert main(["user", "add", "alice", "--new-password-file", str(password), *flags]) == 0

    async def scenario(url: str) -> None:
        async with console(url, ignore_https_errors=True) as page:
            await page.goto(f"{url}/topics/default")
            await page.get_by_label("User").fill("alice")
            await page.get_by_label("Password").fill("a secret")
            # The button must work before the topic is loaded.
            held = []
            await page.route("**/v1/topics/default?*", lambda route: held.append(route), times=1)
            await page.keyboard.press("Enter")
            await fill_in(page, "Write a record", "Write", value="hello")
            await held[0].continue_()
            await expect(page.locator(VALUES)).to_have_text(["hello"])
            await press(page, "Log out")
            await expect(page.locator("h1")).to_have_text("Log in")

    with nginx(node, tmp_path, pki) as url:
        asyncio.run(scenario(url + PREFIX))
