"""Reads one record of a log or a segment, as Consume does."""

from distlog.storage.log import Log


def read_record(source, offset):
    """Return the data of the record at an offset, or the Kafka batch that holds it."""
    if isinstance(source, Log):
        (batch,) = source.plan_read(offset, 0).run_one()
    else:
        batch = source.read_one(offset)
    frames = zip(batch.split(), batch.records(), strict=True)
    return next(data for frame, data in frames if offset < frame.next_offset)
