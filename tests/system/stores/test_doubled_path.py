"""An endpoint that ends with the bucket's name, at a server that answers as S3 does."""

from tests.support.s3_double import S3Double
from tests.system.stores.stories import (
    check_doubled_history_stays,
    check_doubled_path_gets_no_history,
)


async def test_history_of_a_release_stays(make_cluster, tmp_path):
    with S3Double() as server:
        await check_doubled_history_stays(make_cluster, server.endpoint, tmp_path / "left")


async def test_new_cluster_waits_for_the_correction(make_cluster):
    with S3Double() as server:
        await check_doubled_path_gets_no_history(make_cluster, server.url)
        assert not any(key.startswith("tests/") for key in server.objects)
