"""The options and errors of each provider.  No test here makes a client or sends a request."""

import json
import sys
import traceback

import pytest

from distlog.base.disk import RealDisk
from distlog.base.object_store.azure import KEY_VARIABLE, TOKEN_VARIABLE
from distlog.base.object_store.bucket_errors import RequestFailed
from distlog.base.object_store.endpoints import corrected_url
from distlog.base.object_store.google import FILE_VARIABLE, GCLOUD_LOGIN
from distlog.base.object_store.interface import DeletionRefused
from distlog.base.object_store.provider import MACHINE, Access, Bucket
from distlog.base.object_store.urls import PROVIDERS, access_to, open_store, parse_url
from distlog.errors import ConfigurationInvalid, InvalidRequest, ObjectStoreFailed
from tests.support.stores import KEYS

AZURE_URL = "az://logs?account=team"
SECRET = "c2VjcmV0"
RESPONSE = " in 2ms - Server returned non-2xx status code: {} Reason: {}\n\nDebug source:"


@pytest.fixture(autouse=True)
def without_obstore(monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore", None)


def access(url, variables, **options):
    return access_to(parse_url(url), RealDisk(), variables, **options)


def error_of(scheme, text, action="get"):
    failure = RequestFailed(OSError(text), PROVIDERS[scheme])
    return failure.translated(
        Bucket(scheme, "logs", "", {}), Access({}, "", MACHINE), action, "k", 1
    )


@pytest.mark.parametrize(
    ("url", "variables", "problem"),
    [
        ("s3://logs", {}, "AWS_ACCESS_KEY_ID is not set"),
        (AZURE_URL, {KEY_VARIABLE: " "}, "set exactly one of"),
        (AZURE_URL, {KEY_VARIABLE: SECRET, TOKEN_VARIABLE: f"sig={SECRET}"}, "set exactly one of"),
        (AZURE_URL, {KEY_VARIABLE: f"AccountName=a;AccountKey={SECRET}"}, "give only the key"),
        (AZURE_URL, {TOKEN_VARIABLE: f"https://host/c?sv=1&sig={SECRET}"}, "give only the token"),
        (AZURE_URL, {TOKEN_VARIABLE: f"{SECRET}=="}, "give only the token"),
        (f"{AZURE_URL}&credentials=machine", {"AZURE_FEDERATED_TOKEN_FILE": "/t"}, "CLIENT_ID"),
        ("gs://logs", {}, f"{FILE_VARIABLE} is not set"),
        ("gs://logs", {FILE_VARIABLE: json.dumps({"private_key": SECRET * 200})}, "is not a file"),
        ("gs://logs", {FILE_VARIABLE: "/"}, "is not a file"),
        ("gs://logs", {FILE_VARIABLE: __file__}, "is a file without a key"),
    ],
)
def test_bad_credentials_fail_before_obstore(url, variables, problem):
    with pytest.raises(ObjectStoreFailed, match=problem) as raised:
        open_store(url, RealDisk(), variables)
    assert raised.value.cause == "credentials"
    assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_external_account_is_refused(tmp_path):
    path = tmp_path / "key.json"
    path.write_text('{"type": "external_account"}')
    with pytest.raises(ObjectStoreFailed, match="external_account"):
        access("gs://logs", {FILE_VARIABLE: str(path)})


def test_azure_needs_an_account():
    with pytest.raises(InvalidRequest, match="account=NAME"):
        access("az://logs", {KEY_VARIABLE: SECRET})


def test_options_for_a_machine():
    assert access("s3://logs?credentials=machine", {}).config == {
        "bucket": "logs",
        "region": "us-east-1",
        "disable_bulk_delete": "true",
    }
    assert access("gs://logs?credentials=machine", {}).config == {
        "bucket": "logs",
        "base_url": "https://storage.googleapis.com",
    }
    url = f"{AZURE_URL}&credentials=machine"
    assert access(url, {KEY_VARIABLE: SECRET}).config == {
        "container_name": "logs",
        "account_name": "team",
        "endpoint": "https://team.blob.core.windows.net",
        "use_emulator": "false",
        "credential_type": "managed_identity",
    }
    pod = dict.fromkeys(("AZURE_FEDERATED_TOKEN_FILE", "AZURE_CLIENT_ID", "AZURE_TENANT_ID"), "x")
    assert access(url, pod).config["credential_type"] == "workload_identity"


@pytest.mark.parametrize(
    ("scheme", "variable", "named"),
    [
        ("s3", "AWS_ACCESS_KEY_ID", "the key in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
        ("gs", FILE_VARIABLE, FILE_VARIABLE),
        ("gs", "SERVICE_ACCOUNT", "SERVICE_ACCOUNT"),
    ],
)
def test_keys_that_override_the_machine_get_a_warning(scheme, variable, named):
    warnings = []
    url = f"{scheme}://logs?credentials=machine"
    for value in ("", SECRET):
        with pytest.raises(InvalidRequest, match="pip install obstore"):
            open_store(url, RealDisk(), {variable: value}, warn=warnings.append)
    assert warnings == [f"{named} overrides {MACHINE} for {scheme}://logs: remove it"]


def test_login_of_gcloud_overrides_the_machine(tmp_path):
    login = tmp_path / GCLOUD_LOGIN
    login.parent.mkdir(parents=True)
    login.touch()
    found = access("gs://logs?credentials=machine", {"HOME": str(tmp_path)})
    assert found.overridden_by == str(login)


def test_backup_variables_count_for_their_own_provider():
    variables = KEYS | {KEY_VARIABLE: SECRET, f"BACKUP_{TOKEN_VARIABLE}": f"sv=1&sig={SECRET}"}
    assert access(AZURE_URL, variables).identity == KEY_VARIABLE
    own = access(AZURE_URL, variables, has_backups=True)
    assert own.identity == f"BACKUP_{TOKEN_VARIABLE}"
    assert SECRET not in repr(own)
    variables["BACKUP_AZURE_STORAGE_ACCOUNT"] = "team"
    assert access("s3://logs", variables, has_backups=True).identity == "AWS_ACCESS_KEY_ID"
    with pytest.raises(ConfigurationInvalid, match="BACKUP_AZURE_STORAGE_ACCOUNT"):
        access(AZURE_URL, variables, has_backups=True)


@pytest.mark.parametrize(
    ("url", "endpoint", "corrected"),
    [
        ("s3://logs", "http://host/logs/", "s3://logs/logs?endpoint=http://host"),
        ("gs://logs/a", "http://host/x/logs/y", "gs://logs/y/logs/a?endpoint=http://host/x"),
        ("s3://logs?region=r", "http://logs.host", "s3://logs/logs?region=r&endpoint=http://host"),
        ("s3://logs", "http://logs/catalogs", ""),
        ("s3://logs", "", ""),
        ("az://logs?account=logs", "http://host/logs", ""),
    ],
)
def test_corrected_url(url, endpoint, corrected):
    assert corrected_url(parse_url(url), endpoint) == corrected


@pytest.mark.parametrize(
    ("text", "is_doubled"),
    [
        (RESPONSE.format(404, "<Code>NoSuchKey</Code>"), True),
        ("Got invalid list response: unexpected end", True),
        (RESPONSE.format(404, "default backend"), False),
        ("HTTP error: error sending request: ConnectionReset", False),
    ],
)
def test_outage_is_not_blamed_on_a_doubled_path(text, is_doubled):
    failure = RequestFailed(OSError(text), PROVIDERS["s3"])
    server = Access({}, "https://logs.example.com", MACHINE)
    error = failure.translated(parse_url("s3://logs"), server, "list", "", 0)
    assert ("doubled path" in str(error)) == is_doubled


@pytest.mark.parametrize("scheme", PROVIDERS)
def test_redirect_means_another_region_only_on_s3(scheme):
    error = error_of(scheme, "Received redirect without LOCATION")
    assert ("AWS_REGION" in str(error)) == (scheme == "s3")


def test_sas_token_is_no_directory():
    with pytest.raises(InvalidRequest, match=TOKEN_VARIABLE) as raised:
        parse_url(f"host/logs?sv=1&sig={SECRET}")
    assert SECRET not in str(raised.value)


# These texts follow the source of obstore's library, object_store.
@pytest.mark.parametrize(
    ("scheme", "request_text"),
    [
        ("s3", "Generic S3 error: Error performing PUT http://host/latest/api/token"),
        ("s3", "Generic S3 error: Error performing GET http://host/latest/meta-data/iam/"),
        ("s3", "Generic S3 error: Error performing GET http://host/v2/credentials/1"),
        ("s3", "Generic S3 error: Error performing POST REDACTED"),
        ("az", "Generic MicrosoftAzure error: Error performing token request: Error performing"),
        ("gs", "Generic GCS error: Error performing token request: Error performing"),
    ],
)
def test_failed_token_request_is_no_answer_of_the_bucket(scheme, request_text):
    for ending, cause in (
        (RESPONSE.format(404, ""), "unavailable"),
        (RESPONSE.format(403, "<Code>AccessDenied</Code>"), "credentials"),
        (" in 1s - HTTP error: ConnectionRefused", "unavailable"),
    ):
        error = error_of(scheme, request_text + ending)
        assert error.cause == cause
        assert "cannot get a token for this machine" in str(error)


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        ("for key k: The specified blob does not exist. (code: 404)", "missing"),
        ("for key k: The specified container does not exist. (code: 404)", "no_bucket"),
        ("for key k: Forbidden (code: 403)", "credentials"),
        ("due to invalid input: Not Found (code: 404)", "unavailable"),
    ],
)
def test_status_in_a_batch(ending, cause):
    assert error_of("az", f"Bulk delete request failed {ending}", "delete").cause == cause


@pytest.mark.parametrize(
    ("reason", "status", "words"),
    [
        ("This operation is not permitted because the blob has snapshots.", 409, "k has snapshots"),
        ("There is currently a lease on the blob and no lease ID", 412, "a lease on the blob k"),
        ("the blob is immutable due to one or more legal holds.", 409, "clear its legal hold"),
        ("the blob is immutable due to a policy.", 409, "BlobImmutableDueToPolicy"),
        (SECRET, 409, "look for a lock"),
    ],
)
def test_kept_blob_names_the_reason(reason, status, words):
    text = f"Bulk delete request failed for key k: {reason} (code: {status})"
    error = error_of("az", text, "delete")
    assert isinstance(error, DeletionRefused)
    assert words in error.problem
    assert "endpoint" not in error.problem
    assert SECRET not in error.problem


@pytest.mark.parametrize("scheme", PROVIDERS)
def test_every_remedy_is_in_the_words_of_its_provider(scheme):
    provider = PROVIDERS[scheme]
    responses = [(400, code) for code in (*provider.final_codes, *provider.passing_codes, "Odd")]
    responses += [(status, "Odd") for status in provider.usual_codes]
    for status, code in responses:
        text = str(error_of(scheme, RESPONSE.format(status, f"<Code>{code}</Code>{SECRET}")))
        assert text.endswith(f"({status} {code})")
        assert SECRET not in text
        assert scheme == "s3" or not any(word in text for word in ("AWS", "S3", "s3:"))
