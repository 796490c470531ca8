"""Amazon S3 and its imitations: their credentials, their client and their errors."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from distlog.base.object_store.endpoints import ENDPOINT_FORM, is_endpoint
from distlog.base.object_store.interface import CREDENTIALS, NO_BUCKET, UNAVAILABLE
from distlog.base.object_store.provider import (
    BUSY,
    MACHINE,
    THROTTLED,
    TOO_LARGE,
    UPLOAD_LOST,
    Access,
    Bucket,
    Environment,
    Provider,
    no_credentials,
)
from distlog.errors import InvalidRequest

if TYPE_CHECKING:
    from obstore.store import S3Store

REGION = re.compile(r"[\w-]{1,64}", re.ASCII)
CREDENTIAL = re.compile(r"[!-~]+")
KEY_VARIABLE = "AWS_ACCESS_KEY_ID"
# The variables with the credentials, by obstore's names.
VARIABLES = {
    "access_key_id": KEY_VARIABLE,
    "secret_access_key": "AWS_SECRET_ACCESS_KEY",
    "token": "AWS_SESSION_TOKEN",
}

WRONG_REGION = "the bucket is in another region: set AWS_REGION, or region= in the URL"
FULL = "the store is full: raise its quota, or delete objects"
CHANGED = "the upload was changed on its way: check the network and any proxy"
FINAL_CODES = {
    "AccessDenied": (
        CREDENTIALS,
        (
            "the key does not have the permission {permission}: grant it, and check the bucket's "
            "policy and its locks"
        ),
    ),
    "AllAccessDisabled": (CREDENTIALS, "the bucket is closed to everybody: ask its provider"),
    "InvalidAccessKeyId": (
        CREDENTIALS,
        "it refused the credentials: check {prefix}AWS_ACCESS_KEY_ID",
    ),
    "SignatureDoesNotMatch": (
        CREDENTIALS,
        "it refused the credentials: check {prefix}AWS_SECRET_ACCESS_KEY",
    ),
    "ExpiredToken": (CREDENTIALS, "it refused the credentials: renew {prefix}AWS_SESSION_TOKEN"),
    "InvalidToken": (CREDENTIALS, "it refused the credentials: check {prefix}AWS_SESSION_TOKEN"),
    "RequestTimeTooSkewed": (UNAVAILABLE, "the clock of this machine is wrong: correct it"),
    "NoSuchBucket": (
        NO_BUCKET,
        "the bucket {bucket} does not exist: create it, or correct the URL",
    ),
    "InvalidBucketName": (NO_BUCKET, "the name of the bucket is invalid: correct the URL"),
    "AuthorizationHeaderMalformed": (UNAVAILABLE, WRONG_REGION),
    "IllegalLocationConstraintException": (UNAVAILABLE, WRONG_REGION),
    "InvalidRegion": (UNAVAILABLE, WRONG_REGION),
    "InvalidObjectState": (
        UNAVAILABLE,
        (
            "the object {key} is in cold storage: restore it, and remove the bucket's lifecycle "
            "rule that moved it"
        ),
    ),
    "EntityTooLarge": (UNAVAILABLE, TOO_LARGE),
    "QuotaExceeded": (UNAVAILABLE, FULL),
    "XMinioAdminBucketQuotaExceeded": (UNAVAILABLE, FULL),
    "XMinioStorageFull": (UNAVAILABLE, FULL),
}
PASSING_CODES = {
    "BadDigest": CHANGED,
    "IncompleteBody": CHANGED,
    "XAmzContentChecksumMismatch": CHANGED,
    "XAmzContentSHA256Mismatch": CHANGED,
    "OperationAborted": BUSY,
    "RequestTimeout": "the upload stalled: check the network",
    "SlowDown": THROTTLED,
    # If the answer to the completion of an upload is lost, obstore asks to complete it again.
    "NoSuchUpload": UPLOAD_LOST,
}


def _access(bucket: Bucket, environment: Environment) -> Access:
    variables = environment.variables
    region = (
        bucket.options.get("region")
        or variables.get("AWS_REGION")
        or variables.get("AWS_DEFAULT_REGION", "us-east-1")
    )
    if not REGION.fullmatch(region):
        raise InvalidRequest("object store", "AWS_REGION must name a region, such as eu-west-1")
    config = {"bucket": bucket.name, "region": region, "disable_bulk_delete": "true"}
    endpoint = (
        bucket.options.get("endpoint")
        or variables.get("AWS_ENDPOINT_URL_S3")
        or variables.get("AWS_ENDPOINT_URL", "")
    )
    if endpoint:
        if not is_endpoint(endpoint):
            raise InvalidRequest("object store", f"AWS_ENDPOINT_URL must be {ENDPOINT_FORM}")
        # obstore reads the environment too, and prefers the second option to the first.
        config["endpoint"] = endpoint
        config["aws_endpoint_url_s3"] = endpoint
    if bucket.uses_machine:
        # The warning names both variables, because obstore refuses one without the other.
        key = f"the key in {KEY_VARIABLE} and AWS_SECRET_ACCESS_KEY"
        override = key if KEY_VARIABLE in variables else ""
        return Access(config, endpoint, MACHINE, overridden_by=override)
    config |= _credentials(bucket, environment)
    return Access(config, endpoint, environment.prefix + KEY_VARIABLE, environment.prefix)


def _credentials(bucket: Bucket, environment: Environment) -> dict[str, str]:
    prefix = environment.prefix
    credentials = {}
    for name, variable in VARIABLES.items():
        value = environment.variables.get(prefix + variable, "")
        if CREDENTIAL.fullmatch(value):
            credentials[name] = value
        elif value or name != "token":
            problem = (
                f"{prefix}{variable} is {'invalid' if value else 'not set'}: set "
                f"{prefix}AWS_ACCESS_KEY_ID and {prefix}AWS_SECRET_ACCESS_KEY"
            )
            raise no_credentials(bucket, problem)
    return credentials


def _make_client(config: Any, **arguments: Any) -> S3Store:
    from obstore.store import S3Store

    if "access_key_id" in config:
        # The credentials go through a function.  As options, they would be combined with the
        # session token of the environment, which may belong to other keys.
        credentials = {name: config.get(name) for name in VARIABLES}
        arguments["credential_provider"] = lambda: credentials | {"expires_at": None}
    others: Any = {name: value for name, value in config.items() if name not in VARIABLES}
    return S3Store(config=others, **arguments)


S3 = Provider(
    options={"endpoint": "http[s]://HOST:PORT", "region": "NAME", "credentials": "machine"},
    library_prefix="AWS_",
    credential_variables=tuple(VARIABLES.values()),
    authorities_variable="AWS_CA_BUNDLE",
    access=_access,
    make_client=_make_client,
    has_checksums=True,
    server="an S3 server",
    permissions={
        "put": "s3:PutObject",
        "get": "s3:GetObject",
        "list": "s3:ListBucket",
        "delete": "s3:DeleteObject",
    },
    missing_object_code="NoSuchKey",
    missing_bucket_code="NoSuchBucket",
    final_codes=FINAL_CODES,
    passing_codes=PASSING_CODES,
    usual_codes={
        401: "InvalidAccessKeyId",
        403: "AccessDenied",
        413: "EntityTooLarge",
        507: "QuotaExceeded",
    },
    token_remedy="check its IAM role, and that it reaches the metadata service or STS",
    redirect_remedy=WRONG_REGION,
)
