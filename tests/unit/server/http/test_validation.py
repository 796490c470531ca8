"""A refused body or query is answered with the right form."""

from typing import Any

import msgspec
import pytest

from distlog.server.http import schemas
from distlog.server.http.validation import explain

BYTES = 'an object such as {"text": "hello"} or {"base64": "/wA="}, or null'
BATCH = 'an object such as {"records": [{"value": {"text": "hello"}}]}'


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        ("{'records': []}", f"is not JSON at byte 2: send {BATCH}"),
        ("[]", f"must be {BATCH}"),
        ('{"records": [{"value": "a"}]}', f"records[0].value must be {BYTES}"),
        ('{"records": [{}]}', f'records[0] is missing the field "value", which must be {BYTES}'),
        ('{"record": 1}', 'has the unknown field "record": use only records, partition, delay_ms'),
        (
            '{"partition": "1"}',
            "partition must be a whole number from 0 to 2147483647, without quotes",
        ),
        ('{"a` - at `$.b": 1}', f"must be {BATCH}"),
    ],
)
def test_body_is_explained(body: str, problem: str) -> None:
    with pytest.raises(msgspec.DecodeError) as refused:
        msgspec.json.decode(body, type=schemas.NewBatch)
    assert explain(refused.value, schemas.NewBatch) == problem


@pytest.mark.parametrize("kind", schemas.Input.__subclasses__())
def test_every_field_has_words(kind: Any) -> None:
    for field in msgspec.structs.fields(kind):
        with pytest.raises(msgspec.ValidationError) as refused:
            msgspec.convert({field.encode_name: 0.5}, kind, strict=False)
        problem = explain(refused.value, kind, is_query=kind.__name__.endswith("Query"))
        assert problem.startswith(f"{field.encode_name} must be ")
        assert not {"None", "null,"} & set(problem.split())
