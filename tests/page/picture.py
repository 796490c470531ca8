"""Take the picture of the console for the README and the manual: `make console-picture`.

Three real nodes run on free ports, while a client writes and reads.
"""

import asyncio
import tempfile
import time
from contextlib import closing
from pathlib import Path

# Pillow comes with matplotlib.
from PIL import Image

from distlog.client import Client
from tests.page.browser import console, shows
from tests.support.paths import ROOT
from tests.support.process_cluster import ProcessCluster

PICTURE = ROOT / "docs" / "use" / "console.png"
VIEWPORT = {"width": 1280, "height": 736}
# The charts span at least 30 s, and need a few samples to begin.
TRAFFIC_S = 36
TOPIC = "orders"
BATCH = [bytes(100)] * 20


async def write(client: Client) -> None:
    end_s = time.monotonic() + TRAFFIC_S
    async with client.producer(TOPIC) as producer:
        while time.monotonic() < end_s:
            await producer.produce_batch(BATCH)


async def read(client: Client) -> None:
    async with client.consume(TOPIC) as records:
        async for _ in records:
            pass


async def take_picture(cluster: ProcessCluster) -> None:
    cluster.serve_console()
    cluster.serve_kafka()
    cluster.start()
    await cluster.all_ready()
    url = cluster["n1"].console_url
    async with Client(cluster.addresses) as client, console(url, viewport=VIEWPORT) as page:
        await client.create_topic(TOPIC)
        await page.goto("/")
        reading = asyncio.create_task(read(client))
        await write(client)
        await shows(page, "All checks pass.")
        await page.screenshot(path=PICTURE)
        reading.cancel()


def main() -> None:
    with tempfile.TemporaryDirectory() as name, closing(ProcessCluster(Path(name))) as cluster:
        asyncio.run(take_picture(cluster))
    # A palette shrinks the file to about a third.
    Image.open(PICTURE).convert("RGB").quantize(256).save(PICTURE, optimize=True)
    print(f"wrote {PICTURE.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
