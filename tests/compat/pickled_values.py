"""Pickles one value of each public class to stdout, with whichever version runs this file.

python pickled_values.py DATA_DIRECTORY
"""

import inspect
import pickle
import sys
from typing import get_type_hints

import distlog
from distlog.errors import all_errors

# Instances of these classes belong to a connection, and no version can pickle them.
CONNECTED = ("Client", "Consumer", "Producer", "Worker", "Table", "Transaction", "Scan")


def values_from_node(directory):
    with distlog.open(directory, durability="os") as log:
        log.produce(b"a", key=b"k", headers={"h": None})
        log.register_schema("s", '"int"')
        (batch,) = log.consume(end="latest").batches()
        (record,) = batch.records()
        encoder = log.encoder("s")
        with log.queue(group="q") as jobs:
            job = next(iter(jobs))
            confirmation = job.accept()
    # A job gets this state if its handler runs for more than a tick of the session.
    job.seen = inspect.getmodule(job).SeenState(is_taken=True, since_s=1.0)
    return [batch, record, encoder, job, confirmation]


def main():
    values = {type(value).__name__: value for value in values_from_node(sys.argv[1])}
    for name in distlog.__all__:
        kind = getattr(distlog, name)
        if inspect.isclass(kind) and not name.endswith(CONNECTED) and name not in values:
            values[name] = kind(**{field: field for field in get_type_hints(kind)})
    for kind in all_errors():
        values[kind.__name__] = kind.from_metadata(dict.fromkeys(kind.__dataclass_fields__, "1"))
    described = {name: (value, repr(value)) for name, value in values.items()}
    pickle.dump((distlog.__version__, described), sys.stdout.buffer)


if __name__ == "__main__":
    main()
