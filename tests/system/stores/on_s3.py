"""Tests for `make test-with PROGRAM=stores` on SeaweedFS."""

import pytest

from tests.support.stores import ENDPOINTS, bucket_url
from tests.system.stores.stories import (
    check_doubled_history_stays,
    check_doubled_path_gets_no_history,
)

pytestmark = pytest.mark.object_store


async def test_doubled_history_of_a_release_stays(make_cluster, tmp_path):
    await check_doubled_history_stays(make_cluster, ENDPOINTS["s3"], tmp_path / "left")


async def test_endpoint_with_the_bucket_gets_no_history(make_cluster):
    await check_doubled_path_gets_no_history(make_cluster, bucket_url("s3"))
