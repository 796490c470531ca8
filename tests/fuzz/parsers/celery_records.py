"""The parsers of the records in Celery's topics."""

from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace

from distlog.celery.bridge.bindings import matches, texts_in
from distlog.celery.bridge.revocations import STAMP_HEADER, _stamps_of
from distlog.celery.envelope import Envelope, decode_envelope
from distlog.cluster.queues.task_names import task_in
from tests.fuzz.parsers.parser import Parser, changed_bytes, json_field, text_field


def celery_parsers():
    envelope = Envelope.of(b"\x80binary")
    envelope.headers = {"id": "a", "at": datetime(2026, 1, 1, tzinfo=UTC), "price": Decimal(1)}
    task = Envelope("[]", headers={"task": "shop.mail", "id": "a"})
    return [
        Parser("name of a task", [task.encode()], task_in, (), json_field),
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
        Parser("stamp of a task", [b'1767225600000 ["customer", 7]'], stamps_in, (), changed_bytes),
    ]


def stamps_in(header):
    job = SimpleNamespace(headers=[(STAMP_HEADER, header)], timestamp_ms=1)
    return list(_stamps_of(job))
