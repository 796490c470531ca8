"""Google Cloud Storage: its credentials, its client and its errors.

obstore uses Google's XML API, whose errors have the codes of S3.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

import msgspec

from distlog.base.object_store.interface import CREDENTIALS
from distlog.base.object_store.provider import (
    MACHINE,
    Access,
    Bucket,
    Environment,
    Provider,
    no_credentials,
)
from distlog.base.object_store.s3 import S3
from distlog.errors import DiskFailed

if TYPE_CHECKING:
    from obstore.store import GCSStore

FILE_VARIABLE = "GOOGLE_APPLICATION_CREDENTIALS"
FILE_SIZE_MAX = 1 << 20
# obstore prefers this variable even to a key file.
BEARER_VARIABLE = "GOOGLE_BEARER_TOKEN"
# obstore prefers each of these variables to the machine's identity, and then the login of gcloud.
OVERRIDING_VARIABLES = (
    BEARER_VARIABLE,
    "GOOGLE_SERVICE_ACCOUNT",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
    "GOOGLE_SERVICE_ACCOUNT_KEY",
    "SERVICE_ACCOUNT",
    FILE_VARIABLE,
)
GCLOUD_LOGIN = ".config/gcloud/application_default_credentials.json"

NO_BILLING = "the project's account is closed or unpaid: check its billing"
FINAL_CODES = {
    "AuthenticationRequired": (
        CREDENTIALS,
        "it refused the credentials: check {identity} and this machine's clock, and that the "
        "service account and its key are enabled",
    ),
    "AccessDenied": (
        CREDENTIALS,
        (
            "the service account does not have the permission {permission}: grant it the role "
            "Storage Object User, and check the bucket's retention policy"
        ),
    ),
    "RetentionPolicyNotMet": (
        CREDENTIALS,
        "the object {key} is immutable: use a bucket without a retention policy",
    ),
    "ObjectUnderActiveHold": (CREDENTIALS, "the object {key} is immutable: release its hold"),
    "AccountProblem": (CREDENTIALS, NO_BILLING),
    "UserProjectAccountProblem": (CREDENTIALS, NO_BILLING),
    "NoSuchBucket": S3.final_codes["NoSuchBucket"],
    "InvalidBucketName": S3.final_codes["InvalidBucketName"],
    "EntityTooLarge": S3.final_codes["EntityTooLarge"],
    "RequestTimeTooSkewed": S3.final_codes["RequestTimeTooSkewed"],
}


class KeyFile(msgspec.Struct):
    """The fields that obstore needs.  Only the key file of a service account has them."""

    client_email: str
    private_key: str
    private_key_id: str


def _access(bucket: Bucket, environment: Environment) -> Access:
    endpoint = bucket.options.get("endpoint", "").rstrip("/")
    config = {"bucket": bucket.name, "base_url": endpoint or "https://storage.googleapis.com"}
    if bucket.uses_machine:
        return Access(config, endpoint, MACHINE, overridden_by=_machine_override(environment))
    variable = environment.prefix + FILE_VARIABLE
    if problem := _problem_of_file(variable, environment):
        remedy = "set it to the path of a service account's JSON key"
        raise no_credentials(bucket, f"{variable} {problem}: {remedy}")
    config["service_account"] = environment.variables[variable]
    override = BEARER_VARIABLE if BEARER_VARIABLE in environment.variables else ""
    return Access(config, endpoint, variable, overridden_by=override)


def _machine_override(environment: Environment) -> str:
    for variable in OVERRIDING_VARIABLES:
        if variable in environment.variables:
            return variable
    login = f"{environment.variables.get('HOME', '')}/{GCLOUD_LOGIN}"
    with contextlib.suppress(DiskFailed):
        if environment.disk.exists(login):
            return login
    return ""


def _problem_of_file(variable: str, environment: Environment) -> str:
    """Check the key file.  The result never quotes the variable, which may hold the key itself."""
    path = environment.variables.get(variable)
    if not path:
        return "is not set"
    try:
        with contextlib.closing(environment.disk.open(path, writable=False)) as file:
            msgspec.json.decode(file.read_at(0, FILE_SIZE_MAX), type=KeyFile)
    except DiskFailed:
        return "is not a file that this user can read"
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return "is a file without a key, such as an external_account or gcloud's user credentials"
    return ""


def _make_client(config: Any, **arguments: Any) -> GCSStore:
    from obstore.store import GCSStore

    return GCSStore(config=config, **arguments)


GOOGLE = Provider(
    options={"endpoint": "http[s]://HOST:PORT", "credentials": "machine"},
    library_prefix="GOOGLE_",
    credential_variables=(FILE_VARIABLE,),
    authorities_variable="SSL_CERT_FILE",
    access=_access,
    make_client=_make_client,
    has_checksums=False,
    server="the XML API of Cloud Storage",
    permissions={
        # Replacing an object needs both.
        "put": "storage.objects.create or storage.objects.delete",
        "get": "storage.objects.get",
        "list": "storage.objects.list",
        "delete": "storage.objects.delete",
    },
    missing_object_code=S3.missing_object_code,
    missing_bucket_code=S3.missing_bucket_code,
    final_codes=FINAL_CODES,
    passing_codes=S3.passing_codes,
    usual_codes={401: "AuthenticationRequired", 403: "AccessDenied", 413: "EntityTooLarge"},
    token_remedy="check its service account, and that it reaches the metadata server",
)
