"""The parsers of the records in Celery's topics."""

from datetime import UTC, datetime
from decimal import Decimal

from distlog.celery.bridge.bindings import matches, texts_in
from distlog.celery.envelope import Envelope, decode_envelope
from tests.fuzz.parsers.parser import Parser, json_field, text_field


def celery_parsers():
    envelope = Envelope.of(b"\x80binary")
    envelope.headers = {"id": "a", "at": datetime(2026, 1, 1, tzinfo=UTC), "price": Decimal(1)}
    return [
        Parser(
            "message of Celery",
            [envelope.encode()],
            lambda data: decode_envelope(data).raw_body(),
            (ValueError,),
            json_field,
        ),
        Parser("key of a binding", [b'["binding","a","b.*","c"]'], texts_in, (), json_field),
        Parser(
            "pattern of a binding",
            ["a.#.*.#.d"],
            lambda text: matches("topic", text, "a.b.c.d"),
            (),
            text_field("."),
        ),
    ]
