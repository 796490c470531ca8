"""Carry a trace from a producer to a consumer and to a job's handler."""

from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import TracerProvider

from distlog import Job, Record, SyncClient

trace.set_tracer_provider(TracerProvider())  # add your exporter here
tracer = trace.get_tracer("shop")


def process(name: str, record: Record | Job) -> None:
    carrier = {key: value.decode(errors="replace") for key, value in record.headers if value}
    parent = propagate.extract(carrier)
    with tracer.start_as_current_span(name, parent, trace.SpanKind.CONSUMER) as span:
        is_same = span.get_span_context().trace_id == checkout.get_span_context().trace_id
        print(name, "is in the trace of the checkout:", is_same)


with SyncClient() as log:
    log.create_topic("checkouts", exist_ok=True)
    with tracer.start_as_current_span("checkout") as checkout:
        carrier: dict[str, str] = {}
        propagate.inject(carrier)
        headers = {key: value.encode() for key, value in carrier.items()}
        log.produce("checkouts", b"tea", headers=headers)

    with log.consume("checkouts", group="billing", end="latest") as records:
        for record in records:
            process("bill", record)

    with log.queue("checkouts", group="shipping", until_empty=True) as jobs:
        jobs.run(lambda job: process("ship", job))
