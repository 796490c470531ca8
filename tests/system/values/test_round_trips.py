"""Values arrive exactly through every pair of a way in and a way out, or an error names them.

A trial writes some rows, exports them, changes the types of some columns, and writes more rows.
Then it reads all rows by every way out.
"""

from itertools import product
from random import Random

import pytest

from distlog import SyncClient
from tests.support.console import Api
from tests.support.process_cluster import ProcessCluster

# Functions of `ways`, each with a type of schema, or "" for plain JSON.
WAYS_IN = [
    *product(
        ("write_frame", "produce_parquet", "produce_lines", "produce_records"),
        ("", "AVRO", "PROTOBUF", "JSON"),
    ),
    *product(("encoder", "console_write"), ("AVRO", "PROTOBUF", "JSON")),
    # INT96 has no time zone, which the timestamps of Avro and Protobuf need.
    *product(["produce_int96"], ("", "JSON")),
    ("produce_csv", ""),
]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    cluster = ProcessCluster(tmp_path_factory.mktemp("values"), ["n1"])
    try:
        cluster.serve_console()
        cluster.start_missing()
        yield cluster["n1"]
    finally:
        cluster.close()


@pytest.mark.seeds(20, sample=1)
@pytest.mark.parametrize(("way_in", "schema_type"), WAYS_IN)
def test_value_arrives_exactly_or_is_named(node, tmp_path, way_in, schema_type, seed):
    # These import Arrow, which takes long.
    from tests.system.values import ways
    from tests.system.values.trial import Trial

    name = f"{way_in}-{schema_type or 'plain'}-{seed}"
    with SyncClient(node.address) as log:
        log.create_topic(name)
        topic = ways.Topic(log, node.address, Api(node.console_url), name, schema_type, tmp_path)
        faults = Trial(topic, getattr(ways, way_in), Random(name)).run()
    assert not faults, "\n".join(faults)
