"""Run the jobs of the topic `reports`.  SIGTERM or Ctrl-C lets the running jobs finish."""

import asyncio
import signal

from distlog import Client, Job


async def render(job: Job) -> None:
    print("began", job.value.decode(), flush=True)
    await asyncio.sleep(1)  # your work
    print("finished", job.value.decode(), flush=True)


async def main() -> None:
    async with Client() as log, log.queue("reports", group="renderers") as jobs:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, jobs.stop)
        await jobs.run(render, concurrency=2)
    print("stopped")


asyncio.run(main())
