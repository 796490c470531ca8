"""Tests for `make test-with PROGRAM=stores` on Azurite: credentials, permissions and errors."""

import base64
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import pytest

from distlog.base.disk import RealDisk
from distlog.base.object_store.azure import KEY_VARIABLE, TOKEN_VARIABLE
from distlog.base.object_store.bucket import PART_SIZE, PARTS_IN_FLIGHT
from distlog.base.object_store.interface import Chunks, RetryPolicy
from distlog.base.object_store.urls import open_store
from distlog.cli.backup.command import open_repository
from tests.support.stores import ACCOUNT_KEY, BUCKET, ENDPOINTS, bucket_url, sas_token, store_at
from tests.system.stores.stories import (
    CALLS,
    check_doubled_path_gets_no_history,
    check_reports,
    failure_of,
)

pytestmark = pytest.mark.object_store
WRONG_KEY = base64.b64encode(b"wrong-account-key").decode()
EXPIRED = sas_token(expiry="2020-01-01T00:00:00Z")


def secret_of(value):
    """Return a part of a key or a token that looks the same with and without URL encoding."""
    return max((each[2:] for each in value.rpartition("sig=")[2].split("%")), key=len)


def test_token_of_backups_beats_the_environment(store_url, monkeypatch):
    monkeypatch.setenv(KEY_VARIABLE, WRONG_KEY)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "another")
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"{ENDPOINTS['az']}/another")
    monkeypatch.setenv("AZURE_STORAGE_USE_EMULATOR", "true")
    monkeypatch.setenv("AZURE_SKIP_SIGNATURE", "")
    monkeypatch.setenv(f"BACKUP_{TOKEN_VARIABLE}", f"?{sas_token('rwdl')}\n")
    # Azure's portal shows an endpoint with a slash at its end.
    store = open_repository(f"{store_url}/").store
    store.put("key", [bytes(PART_SIZE), b"x"])
    assert store.get("key", PART_SIZE, 1) == b"x"
    store.delete("key")
    assert list(store.list("")) == []


@pytest.mark.parametrize(
    ("variable", "value"),
    [(KEY_VARIABLE, WRONG_KEY), (TOKEN_VARIABLE, EXPIRED)],
    ids=["key", "token"],
)
def test_wrong_credentials_are_named(store_url, variable, value):
    store = open_store(store_url, RealDisk(), {variable: value})
    for action in CALLS:
        error = failure_of(store, action, secret_of(value))
        assert error.cause == "credentials"
        assert variable in str(error)


@pytest.mark.parametrize(
    ("action", "permission"),
    [("put", "Write"), ("get", "Read"), ("list", "List"), ("delete", "Delete")],
)
def test_missing_permission_is_named(store_url, action, permission):
    store_at(store_url).put("key", [b"x"])
    token = sas_token("rwdl".replace(permission[0].lower(), ""))
    store = open_store(store_url, RealDisk(), {TOKEN_VARIABLE: token})
    error = failure_of(store, action, secret_of(token))
    assert error.cause == "credentials"
    assert f"the permission {permission}" in str(error)


def test_missing_container_is_named():
    store = store_at(bucket_url("az", "absent"))
    for action in CALLS:
        error = failure_of(store, action, ACCOUNT_KEY)
        assert error.cause == "no_bucket"
        assert "the container absent does not exist: create it" in str(error)


def test_archived_blob_is_not_missing(store_url):
    store = store_at(store_url)
    store.put("key", [b"x"])
    url = f"{ENDPOINTS['az']}/{BUCKET}{urlsplit(store_url).path}/key?comp=tier&{sas_token()}"
    urlopen(Request(url, method="PUT", headers={"x-ms-access-tier": "Archive"}), timeout=30).close()
    error = failure_of(store, "get", ACCOUNT_KEY)
    assert error.cause == "unavailable"
    assert "rehydrate it" in str(error)


def test_upload_that_lost_its_blocks_is_repeated(store_url):
    retried = []
    part_count = PARTS_IN_FLIGHT + 2
    retry_policy = RetryPolicy(60, retried.append)
    store = open_store(
        store_url, RealDisk(), {KEY_VARIABLE: ACCOUNT_KEY}, retry_policy=retry_policy
    )

    def chunks():
        yield from [bytes(PART_SIZE)] * part_count
        if not retried:
            store_at(store_url).put("key", [bytes(PART_SIZE)])

    store.put("key", Chunks(chunks))
    assert "400 InvalidBlockList" in str(retried[0])
    assert list(store.list("")) == [("key", part_count * PART_SIZE)]


async def test_reports_name_the_token_and_hide_it(make_cluster, store_url):
    credentials = {KEY_VARIABLE: "", TOKEN_VARIABLE: EXPIRED}
    await check_reports(make_cluster, store_url, credentials, TOKEN_VARIABLE, secret_of(EXPIRED))


async def test_endpoint_with_the_container_gets_no_history(make_cluster, store_url):
    await check_doubled_path_gets_no_history(make_cluster, store_url)


@pytest.mark.parametrize("token_file", ["", "/token"])
def test_obstore_takes_the_options_for_a_machine(store_url, monkeypatch, token_file):
    monkeypatch.setenv("AZURE_FEDERATED_TOKEN_FILE", token_file)
    monkeypatch.setenv("AZURE_CLIENT_ID", "client")
    monkeypatch.setenv("AZURE_TENANT_ID", "tenant")
    # Opening a store sends nothing.
    config = store_at(f"{store_url}&credentials=machine")._client().config
    assert config["credential_type"] == ("workload_identity" if token_file else "managed_identity")
