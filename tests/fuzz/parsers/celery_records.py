"""The parsers of the records in Celery's topics."""

from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace

import msgspec

from distlog.celery.bridge.bindings import matches, texts_in
from distlog.celery.bridge.revocations import STAMP_HEADER, _stamps_of
from distlog.celery.bridge.runs import UnsentTask, decode_unsent
from distlog.celery.envelope import Envelope, decode_envelope
from distlog.celery.scheduler import time_of
from distlog.cluster.queues.task_names import task_in
from tests.fuzz.parsers.parser import Parser, changed_bytes, json_field, text_field


def celery_parsers():
    envelope = Envelope.of(b"\x80binary")
    envelope.headers = {"id": "a", "at": datetime(2026, 1, 1, tzinfo=UTC), "price": Decimal(1)}
    task = Envelope("[]", headers={"task": "shop.mail", "id": "a"})
    unsent = msgspec.msgpack.encode(UnsentTask("beat", "x", "q", b"task", "a", 5, [b"1 a"], 0))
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
        Parser("unsent task of a beat", [unsent], decode_unsent, (ValueError,), changed_bytes),
        Parser("claim of a beat", ["2026-01-01T04:00:00+01:00 a"], time_of, (), text_field("-")),
    ]


def stamps_in(header):
    job = SimpleNamespace(headers=[(STAMP_HEADER, header)], timestamp_ms=1)
    return list(_stamps_of(job))
