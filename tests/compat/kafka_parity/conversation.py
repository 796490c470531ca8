"""Sends a scenario's requests to a broker, and keeps the answers in a comparable form.

An answer is a set of *rows*, one for each structure in it, such as `topics[$t].partitions[0]`.
So the order of arrays does not count.
In names, `$` stands for a prefix that is unique to the conversation: all scenarios can share one
broker.
"""

import hashlib
import json
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

from aiokafka.record.memory_records import MemoryRecords

from distlog.server.kafka.table import APIS
from tests.compat.kafka_parity.wire import Values, decoded, encoded
from tests.support.kafka_protocol import TOPIC_ID_VERSIONS
from tests.support.kafka_recorder import Connection

ANSWERS = Path(__file__).with_name("answers")
SCHEMAS = {api.name: api.schema for api in APIS.values()}
# The fields of each row, by version, case and path.
Rows = dict[tuple[int, str, str], Values]
# The first of these fields names an element of an array.
NAMES = (
    *(
        "name",
        "topic",
        "topic_name",
        "resource_name",
        "group_id",
        "key",
        "user",
        "api_key",
        "mechanism",
    ),
    *("partition_index", "partition_id", "partition", "index", "operation"),
)
# Texts for people, and values that differ between any two clusters.
# It only counts whether they are set, and how they are unset.
ARBITRARY = {
    *("error_message", "batch_index_error_message", "documentation"),
    *("host", "port", "cluster_id", "log_dir", "topic_id"),
    *("member_id", "leader", "client_host", "producer_id"),
    *("transaction_start_time_ms", "last_timestamp"),
    *("log_end_offset", "last_fetch_timestamp", "last_caught_up_timestamp"),
    *("partition_size", "total_bytes", "usable_bytes", "finalized_features_epoch"),
}
# Brokers count these differently.  All positive values are the same.
EPOCHS = {"member_epoch", "group_epoch", "assignment_epoch"}
UNSET = (None, "", -1, bytes(16))
BATCH_FIELDS = (
    *("base_offset", "size", "partition_leader_epoch", "magic", "crc", "attributes"),
    *("last_offset_delta", "first_timestamp", "max_timestamp"),
    *("producer_id", "producer_epoch", "base_sequence", "record_count"),
)
BATCH_HEADER = struct.Struct(">qiibIhiqqqhii")


class Broker(Protocol):
    """Kafka, or distlog."""

    async def connect(self, *, for_login: bool = False) -> Connection: ...

    async def settle(self, api: str) -> None:
        """Return when later requests see the effect of a request of this API."""


class Conversation:
    """One run of a scenario: for one version of an API, or for one seed."""

    def __init__(self, broker: Broker, api: str, version: int, prefix: str) -> None:
        self.api = api
        self.version = version
        self.prefix = prefix
        self.rows: Rows = {}
        self._broker = broker
        self._connection: Connection | None = None
        # The names of the topics that requests have identified, by UUID.
        self._names: dict[bytes, str] = {}

    async def reconnect(self, *, for_login: bool = False) -> Connection:
        self.close()
        self._connection = await self._broker.connect(for_login=for_login)
        return self._connection

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    async def call(self, api: str, version: int, /, **values: Any) -> Values:
        """Send a request without comparing the answer.

        The fields have the names of `distlog.server.kafka.messages`.
        """
        values = self._expanded(values)
        if version >= TOPIC_ID_VERSIONS.get(SCHEMAS[api].key, version + 1):
            await self._identify(values)
        connection = self._connection or await self.reconnect()
        frame = await connection.call(encoded(SCHEMAS[api], version, values))
        if not frame:
            self.close()
            return {"closed": True}
        # A broker uses a conversation without a prefix to settle.
        if self.prefix:
            await self._broker.settle(api)
        return decoded(SCHEMAS[api], version, frame)

    async def uuid_of(self, name: str) -> bytes:
        """Return the UUID of a topic.  A missing topic gets one that no cluster knows."""
        wanted = {"topics": [{"name": name}], "allow_auto_topic_creation": False}
        (topic,) = (await self.call("Metadata", 12, **wanted))["topics"]
        unknown = hashlib.sha256(name.encode()).digest()[:16]
        uuid = unknown if topic["error_code"] else topic["topic_id"]
        self._names[uuid] = name
        return uuid

    async def _identify(self, request: Values) -> None:
        """Add the UUID to each topic that a request names."""
        for group in request.get("groups") or (request,):
            for topic in group.get("topics") or group.get("topic_data") or ():
                if topic.keys() & {"name", "topic"}:
                    topic["topic_id"] = await self.uuid_of(topic.get("name") or topic["topic"])

    async def ask(self, case: str, /, **values: Any) -> Values:
        """Send a request of the scenario's API and version, and compare the answer."""
        return self.compare(case, await self.call(self.api, self.version, **values))

    def compare(self, case: str, answer: Values) -> Values:
        assert (self.version, case, "") not in self.rows, f"two cases are named {case!r}"
        self.rows |= {(self.version, case, path): row for path, row in self._rows("", answer)}
        return answer

    def own(self, elements: list[Values], field: str) -> list[Values]:
        """Return the elements of a list of the whole cluster that this conversation has created."""
        return [each for each in elements if each[field].startswith(self.prefix)]

    def _expanded(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {name: self._expanded(each) for name, each in value.items()}
        if isinstance(value, list | tuple):
            return [self._expanded(each) for each in value]
        return value.replace("$", self.prefix) if isinstance(value, str) else value

    def _rows(self, path: str, structure: Values) -> Iterator[tuple[str, Values]]:
        row: Values = {}
        for field, value in structure.items():
            if field == "records" and value is not None:
                yield from self._elements(f"{path}.batches", list(_batches(value)))
            elif isinstance(value, list) and all(isinstance(each, dict) for each in value):
                yield from self._elements(f"{path}.{field}".lstrip("."), value)
            else:
                row[field] = self._plain(field, value)
        yield path, row

    def _elements(self, path: str, elements: list[Values]) -> Iterator[tuple[str, Values]]:
        seen: list[str] = []
        for number, element in enumerate(elements):
            field = next((each for each in NAMES if each in element), "")
            name = element.get(field) or self._names.get(element.get("topic_id", b""))
            name = str(self._plain(field, name or element.get(field, number)))
            rest = {key: value for key, value in element.items() if key != field}
            # A repeated name gets a mark for each repetition.
            yield from self._rows(f"{path}[{name}{'+' * seen.count(name)}]", rest)
            seen.append(name)

    def _plain(self, field: str, value: Any) -> Any:
        if field in ARBITRARY:
            if value not in UNSET:
                return "set"
            return "zero" if value == bytes(16) else value
        if field in EPOCHS:
            return min(value, 1)
        if field == "session_id":
            return "set" if value else "unset"
        if isinstance(value, dict):
            return {name: self._plain(name, each) for name, each in value.items()}
        if isinstance(value, list) and any(isinstance(each, dict) for each in value):
            return sorted((self._plain(field, each) for each in value), key=str)
        if isinstance(value, list):
            return sorted(value)
        if isinstance(value, bytes):
            return value.replace(self.prefix.encode(), b"$").hex()
        return value.replace(self.prefix, "$") if isinstance(value, str) else value


def _batches(data: bytes) -> Iterator[Values]:
    """Yield the header and the records of each complete batch.  Clients drop an incomplete one."""
    batches = MemoryRecords(data)
    position = 0
    while batches.has_next():
        header = dict(zip(BATCH_FIELDS, BATCH_HEADER.unpack_from(data, position), strict=True))
        position += 12 + header["size"]
        batch = batches.next_batch()
        # The checksum covers the producer's id.
        header["crc"] = batch.validate_crc()
        records = (f"{r.offset} {r.key}={r.value} {list(r.headers)}@{r.timestamp}" for r in batch)
        yield header | {"contents": ", ".join(records)}


def save(name: str, rows: Rows) -> None:
    """Write Kafka's answers: a line for each row, with all versions in which it is the same."""
    versions: dict[str, list[int]] = {}
    cases = list(dict.fromkeys(case for _, case, _ in rows))
    for version, case, path in sorted(rows, key=lambda key: (cases.index(key[1]), key[2], key[0])):
        line = json.dumps([case, path, rows[version, case, path]], separators=(",", ":"))
        versions.setdefault(line, []).append(version)
    lines = [f"{','.join(map(str, numbers))} {line}\n" for line, numbers in versions.items()]
    (ANSWERS / f"{name}.txt").write_text("".join(lines), "utf-8")


def load(name: str) -> Rows:
    rows: Rows = {}
    for line in (ANSWERS / f"{name}.txt").read_text("utf-8").splitlines():
        versions, text = line.split(" ", 1)
        case, path, row = json.loads(text)
        rows |= {(int(version), case, path): row for version in versions.split(",")}
    return rows


def differences(name: str, kafka: Rows, distlog: Rows) -> Iterator[str]:
    """Yield a line for each difference: `API vN case | path.field: Kafka's value -> distlog's`.

    If both have the same error, ` (error N)` follows the path.
    If the errors differ, the other fields follow from that, and have no line.
    """
    for key in sorted(kafka.keys() | distlog.keys()):
        head = f"{name} v{key[0]} {key[1]} | {key[2]}"
        if key not in kafka or key not in distlog:
            yield f"{head}: {'present -> absent' if key in kafka else 'absent -> present'}"
            continue
        theirs = kafka[key]
        ours = distlog[key]
        fields = sorted(theirs.keys() | ours.keys())
        for decisive in ("closed", "error_code"):
            if theirs.get(decisive) != ours.get(decisive):
                fields = [decisive]
                break
        for field in fields:
            if theirs.get(field) != ours.get(field):
                error = (
                    f" (error {code})"
                    if (code := ours.get("error_code")) and field != "error_code"
                    else ""
                )
                yield f"{head}{error}.{field}: {_shown(theirs, field)} -> {_shown(ours, field)}"


def _shown(row: Values, field: str) -> str:
    """An array has rows of its own, unless it is null."""
    return (str(row[field]) or "empty") if field in row else "array"
