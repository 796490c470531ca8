"""Object stores for tests: directories, or prefixes in the bucket of `make test-s3`.

`make test-s3` runs every test that takes the fixture `store_url`.
"""

from __future__ import annotations

import os
import uuid
from pathlib import Path

from distlog.base.disk import RealDisk
from distlog.base.object_store.interface import ObjectStore
from distlog.base.object_store.urls import open_store

# The address of the test server, which is always on loopback.
ENDPOINT_VARIABLE = "TEST_S3_ENDPOINT"
BUCKET = "tests"
KEYS = {"AWS_ACCESS_KEY_ID": "test-access-key", "AWS_SECRET_ACCESS_KEY": "test-secret-key"}


def s3_url(endpoint: str, bucket: str = BUCKET) -> str:
    assert endpoint.startswith("http://127.0.0.1:")
    return f"s3://{bucket}/{uuid.uuid4().hex}?endpoint={endpoint}&region=us-east-1"


def new_store_url(directory: Path) -> str:
    """Return the URL of an empty store.  Under `make test-s3`, KEYS are in the environment."""
    if endpoint := os.environ.get(ENDPOINT_VARIABLE):
        return s3_url(endpoint)
    directory.mkdir()
    return str(directory)


def store_at(url: str) -> ObjectStore:
    return open_store(url, RealDisk(), KEYS)
