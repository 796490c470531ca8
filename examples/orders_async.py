"""Write a record with `async`, and read the records of the last hour."""

import asyncio
from datetime import timedelta

from distlog import Client


async def main() -> None:
    async with Client() as log:
        await log.create_topic("orders", exist_ok=True)
        await log.produce("orders", b"1 pear", key=b"customer 7")
        async with log.consume("orders", start=timedelta(hours=1), end="latest") as records:
            async for record in records:
                print(record.offset, record.value)


asyncio.run(main())
