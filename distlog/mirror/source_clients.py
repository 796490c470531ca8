"""The Kafka clients of one mirror, and new ones when their certificate is renewed.

librdkafka reads its files only once, and a node ends a connection when its certificate expires.
"""

import asyncio
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import partial

from distlog.base.runtime import ThreadWorker
from distlog.errors import ConfigurationInvalid
from distlog.mirror.connecting import SourceLogin, SourceUnusable
from distlog.mirror.positions import PositionReader
from distlog.mirror.reader import SourceReader, consumer_settings
from distlog.mirror.report import MirrorReport
from distlog.mirror.source import TIMEOUT_S, KafkaSource
from distlog.security.files import DiskFileReader, FileStamp

CLOSE_TIMEOUT_S = 2.0
# A change counts when two checks in a row find the same files, because the certificate and its key
# are written one after the other.
POLL_INTERVAL_S = 2.0
TLS_FILE_KEYS = (
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.key.location",
    "ssl.keystore.location",
)


@dataclass(frozen=True, slots=True)
class SourceClients:
    """The clients that have read the TLS files at one time."""

    source: KafkaSource
    reader: SourceReader
    stamps: list[FileStamp | None]

    async def close(self) -> None:
        await asyncio.wait([self.reader.close(), self.source.close()], timeout=CLOSE_TIMEOUT_S)


class SourceOpener:
    """Opens the clients.  All of them share its threads."""

    def __init__(self, login: SourceLogin, properties: Mapping[str, str], codec: int) -> None:
        self._login = login
        self._properties = properties
        self._codec = codec
        self._asking = ThreadWorker("mirror-source")
        self._reading = ThreadWorker("mirror-reader")
        self._grouping = ThreadWorker("mirror-groups")

    async def open(self) -> SourceClients:
        """Connect to the source.  Raises SourceUnusable or ConfigurationInvalid."""
        login = self._login
        stamps = self._stamps()
        # Connecting may take seconds, and must not hold up the clients that are still in use.
        with closing(ThreadWorker("mirror-connect")) as worker:
            admin = await worker.submit(login.admin)
        positions = PositionReader(partial(login.consumer, {}), TIMEOUT_S)
        source = KafkaSource(admin, positions, login.explain, self._asking, self._grouping)
        reader = await self._reading.submit(
            SourceReader, self._new_consumer, login.explain, self._reading, self._codec
        )
        return SourceClients(source, reader, stamps)

    async def open_renewed(self, present: SourceClients, report: MirrorReport) -> SourceClients:
        """Wait until the TLS files have changed and work, and return clients that use them."""
        stamps = present.stamps
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            seen = stamps
            stamps = self._stamps()
            if stamps == seen and stamps != present.stamps:
                try:
                    return await self.open()
                except (SourceUnusable, ConfigurationInvalid) as error:
                    report.warn(f"the new TLS files are not in use yet: {error}")

    def _new_consumer(self, changes: Mapping[str, object]) -> object:
        return self._login.consumer({**consumer_settings(self._properties), **changes})

    def _stamps(self) -> list[FileStamp | None]:
        paths = filter(None, map(self._properties.get, TLS_FILE_KEYS))
        return [DiskFileReader().stamp(path) for path in paths]
