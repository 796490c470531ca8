"""A web application that closes its client as docs/use/django.md advises for uvicorn."""

import asyncio

from distlog import SyncClient

log = SyncClient()
# The delay stands for whatever holds records at the stop, such as an election.
producer = log.producer("visits", linger_s=600)


async def visit(_scope, _receive, send):
    producer.produce(b"a visit")
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"ok"})


async def app(scope, receive, send):
    if scope["type"] != "lifespan":
        await visit(scope, receive, send)
        return
    await receive()
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await asyncio.to_thread(log.close)
    await send({"type": "lifespan.shutdown.complete"})
