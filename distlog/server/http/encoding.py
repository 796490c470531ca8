"""Encodes the keys and values that a caller of the HTTP API gives as JSON for a schema.

The node that the caller reaches does the encoding, so the leader gets plain bytes, whatever its
version.
"""

from collections.abc import Sequence

from msgspec import UNSET

from distlog.cluster.schemas.jobs import NewValue
from distlog.errors import InvalidRequest
from distlog.schemas.wire import KEY_HEADER, VALUE_HEADER
from distlog.security.operations import Operation
from distlog.server.grpc.handling.throttling import SCHEMA_JOB_S
from distlog.server.grpc.schemas.schema_service import readable_use
from distlog.server.http import schemas
from distlog.server.http.gateway import Gateway
from distlog.server.http.routing import Call
from distlog.server.http.throttling import wait_for_turn
from distlog.state.quotas import TIME

FORMS = '{"text": "hello"}, {"base64": "/wA="} or {"json": "[1]", "schema_id": 7}'


async def encode_records(
    gateway: Gateway, call: Call, topic: str, records: Sequence[schemas.NewRecord]
) -> None:
    """Replace each key and value that is JSON by its bytes.  Raises InvalidRequest."""
    to_encode: list[schemas.NewData] = []
    values = []
    for number, record in enumerate(records):
        for name, data in (("key", record.key), ("value", record.value)):
            if data is None or data.json is UNSET:
                continue
            if data.schema_id is UNSET or data.text is not UNSET or data.base64 is not UNSET:
                raise InvalidRequest("records", f"each key and value must be {FORMS}")
            field = name if len(records) == 1 else f"records[{number}].{name}"
            to_encode.append(data)
            values.append(NewValue(field, data.schema_id, data.message, data.json, name == "key"))
            # Remove the header with a schema id: readers would prefer it to the id in the new
            # bytes.
            outdated = KEY_HEADER if name == "key" else VALUE_HEADER
            record.headers = [each for each in record.headers if each.name != outdated]
    if values:
        results = await _encode(gateway, call, topic, values)
        for data, encoded in zip(to_encode, results, strict=True):
            data.base64 = encoded
            data.json = UNSET
            data.schema_id = UNSET
            data.message = ""


def bytes_of(data: schemas.NewData) -> bytes:
    """Return the bytes of a key, value or header that is no JSON.  Raises InvalidRequest."""
    if data.json is not UNSET:
        raise InvalidRequest("records", "a header has no schema: give it text or base64")
    if data.schema_id is UNSET and not data.message:
        if data.text is not UNSET and data.base64 is UNSET:
            return data.text.encode()
        if data.base64 is not UNSET and data.text is UNSET:
            return data.base64
    raise InvalidRequest("records", f"each key and value must be {FORMS}")


async def _encode(gateway: Gateway, call: Call, topic: str, values: list[NewValue]) -> list[bytes]:
    await gateway.confirm()
    # The leader checks the right to write again.  Checking it here too keeps other callers from
    # using the child process.
    writing = gateway.access(call.caller, call.method, Operation.WRITE_RECORDS)
    writing.check(topic)
    await wait_for_turn(gateway, call, writing, TIME)
    listing = gateway.access(call.caller, call.method, Operation.LIST_SCHEMAS)

    async def may_read(schema_id: int) -> bool:
        return await readable_use(gateway.log.schemas.table.uses(schema_id), listing) is not None

    encoded = await gateway.log.decoder.encode(values, may_read)
    if (meter := gateway.meter(call.caller)) is not None:
        meter.worked(SCHEMA_JOB_S)
    return encoded
