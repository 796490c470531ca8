"""Keep a log in a directory, without a server."""

import distlog

with distlog.open("events/") as log:  # `async with` gives the async client
    log.produce(b"started")
    print([record.value for record in log.consume(end="latest")])
