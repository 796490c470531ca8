"""Tests for `make test-with PROGRAM=stores` with Google's client, at SeaweedFS and at a double."""

import base64
import json

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from distlog.base.object_store.google import BEARER_VARIABLE, FILE_VARIABLE
from distlog.cli.backup.command import open_repository
from tests.support.s3_double import S3Double
from tests.support.stores import BUCKET, ENDPOINTS, bucket_url, store_at
from tests.system.stores.stories import CALLS, check_reports, failure_of

pytestmark = pytest.mark.object_store
KEY = rsa.generate_private_key(65537, 2048)
# Every JSON web token begins with these characters.
TOKEN_START = "eyJ"


@pytest.fixture
def key_file(tmp_path, monkeypatch):
    """A service account's key, with which obstore signs its own tokens."""
    pem = KEY.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    fields = {"client_email": "log@example.com", "private_key_id": "1", "private_key": pem.decode()}
    path = tmp_path / "key.json"
    path.write_text(json.dumps(fields))
    monkeypatch.delenv("GOOGLE_SKIP_SIGNATURE")
    return str(path)


def headers_of_a_backup():
    requests = []
    with S3Double(requests.append) as server:
        open_repository(bucket_url("gs", BUCKET, server.endpoint)).store.put("key", [b"x"])
    (request,) = requests
    return request.headers


def test_key_of_backups_signs_the_token(key_file, monkeypatch):
    monkeypatch.setenv(f"BACKUP_{FILE_VARIABLE}", key_file)
    headers = headers_of_a_backup()
    signed, _, encoded = headers["Authorization"].removeprefix("Bearer ").rpartition(".")
    signature = base64.urlsafe_b64decode(f"{encoded}==")
    KEY.public_key().verify(signature, signed.encode(), padding.PKCS1v15(), hashes.SHA256())
    assert "x-amz-checksum-sha256" not in headers


def test_bearer_token_overrides_the_key_with_a_warning(key_file, monkeypatch, capsys):
    monkeypatch.setenv(FILE_VARIABLE, key_file)
    monkeypatch.setenv(BEARER_VARIABLE, "other")
    assert headers_of_a_backup()["Authorization"] == "Bearer other"
    assert f"{BEARER_VARIABLE} overrides {FILE_VARIABLE}" in capsys.readouterr().err


def test_missing_permission_is_named():
    closed = store_at(bucket_url("gs", BUCKET, ENDPOINTS["s3"]))
    for action in CALLS:
        error = failure_of(closed, action, TOKEN_START)
        assert error.cause == "credentials"
        assert f"permission storage.objects.{action.replace('put', 'create')}" in str(error)


async def test_reports_name_the_key_and_hide_the_token(make_cluster, key_file):
    def refuse(request):
        token = request.headers["Authorization"]
        assert TOKEN_START in token
        return 401, f"<Error><Code>AuthenticationRequired</Code>{token}</Error>".encode()

    with S3Double(refuse) as server:
        url = bucket_url("gs", BUCKET, server.endpoint)
        remedy = f"it refused the credentials: check {FILE_VARIABLE}"
        await check_reports(make_cluster, url, {FILE_VARIABLE: key_file}, remedy, TOKEN_START)
