"""Azure Blob Storage: its credentials, its client and its errors."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from distlog.base.object_store.interface import CREDENTIALS, NO_BUCKET, UNAVAILABLE
from distlog.base.object_store.provider import (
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
from distlog.errors import InvalidRequest, ObjectStoreFailed

if TYPE_CHECKING:
    from obstore.store import AzureStore

KEY_VARIABLE = "AZURE_STORAGE_ACCOUNT_KEY"
TOKEN_VARIABLE = "AZURE_STORAGE_SAS_TOKEN"
ACCOUNT_KEY = re.compile(r"[A-Za-z0-9+/]+={0,2}")
# A query with a signature.  A whole URL or a connection string does not match.
SAS_TOKEN = re.compile(r"(?=.*\bsig=)\??\w+=[\w%&=+/:.,~-]+", re.ASCII)

REFUSED = (
    "it refused the credentials: check {identity}, the account in the URL and this machine's "
    "clock, and renew a SAS token that has expired"
)
FINAL_CODES = {
    "AuthenticationFailed": (CREDENTIALS, REFUSED),
    # A wrong key and a missing permission have the same status, and a batch reports no code.
    "AuthorizationFailure": (
        CREDENTIALS,
        "it refused the request: check that {identity} is valid and has the permission "
        "{permission}, and that the account's firewall admits this machine",
    ),
    "AuthorizationPermissionMismatch": (
        CREDENTIALS,
        (
            "{identity} does not have the permission {permission}: use a SAS token that has it, or "
            "assign the role Storage Blob Data Contributor"
        ),
    ),
    "KeyBasedAuthenticationNotPermitted": (
        CREDENTIALS,
        "the storage account forbids shared keys: allow them, or use credentials=machine",
    ),
    "AccountIsDisabled": (CREDENTIALS, "the storage account is disabled: check its subscription"),
    "BlobImmutableDueToPolicy": (
        CREDENTIALS,
        "the blob {key} is immutable: use a container without an immutability policy",
    ),
    "BlobImmutableDueToLegalHold": (
        CREDENTIALS,
        "the blob {key} is immutable: clear its legal hold, or that of the container",
    ),
    "SnapshotsPresent": (UNAVAILABLE, "the blob {key} has snapshots: delete them"),
    "LeaseIdMissing": (UNAVAILABLE, "another program has a lease on the blob {key}: break it"),
    "ContainerNotFound": (
        NO_BUCKET,
        "the container {bucket} does not exist: create it, or correct the URL",
    ),
    "InvalidResourceName": (NO_BUCKET, "the name of the container is invalid: correct the URL"),
    "BlobArchived": (
        UNAVAILABLE,
        "the blob {key} is in cold storage, the archive tier: rehydrate it, and remove the "
        "lifecycle rule that moved it",
    ),
    "RequestBodyTooLarge": (UNAVAILABLE, TOO_LARGE),
}


def _access(bucket: Bucket, environment: Environment) -> Access:
    account = bucket.options.get("account")
    if not account:
        problem = "the URL needs the storage account: az://CONTAINER/PREFIX?account=NAME"
        raise InvalidRequest(bucket.url, problem)
    endpoint = bucket.options.get("endpoint", "").rstrip("/")
    # Only the URL chooses the server.  The environment may describe another account.
    config = {
        "container_name": bucket.name,
        "account_name": account,
        "endpoint": endpoint or f"https://{account}.blob.core.windows.net",
        "use_emulator": "false",
    }
    # Without `credential_type`, obstore would prefer any account key in the environment.
    if bucket.uses_machine:
        config["credential_type"] = _machine_type(bucket, environment)
        return Access(config, endpoint, MACHINE)
    variable, credentials = _credentials(bucket, environment)
    return Access(config | credentials, endpoint, variable)


def _machine_type(bucket: Bucket, environment: Environment) -> str:
    if "AZURE_FEDERATED_TOKEN_FILE" not in environment.variables:
        return "managed_identity"
    for variable in ("AZURE_CLIENT_ID", "AZURE_TENANT_ID"):
        if variable not in environment.variables:
            problem = (
                f"a workload identity needs {variable}: set it, or annotate the pod's service "
                "account"
            )
            raise ObjectStoreFailed(bucket.url, CREDENTIALS, problem)
    return "workload_identity"


def _credentials(bucket: Bucket, environment: Environment) -> tuple[str, dict[str, str]]:
    """Return the variable with the credentials, and the options that pass them to obstore."""
    key_variable = environment.prefix + KEY_VARIABLE
    token_variable = environment.prefix + TOKEN_VARIABLE
    key = environment.variables.get(key_variable, "")
    token = environment.variables.get(token_variable, "")
    if bool(key) == bool(token):
        raise no_credentials(bucket, f"set exactly one of {key_variable} and {token_variable}")
    if ACCOUNT_KEY.fullmatch(key) and len(key) % 4 == 0:
        return key_variable, {"credential_type": "access_key", "account_key": key}
    if SAS_TOKEN.fullmatch(token):
        return token_variable, {"credential_type": "sas_token", "sas_key": token}
    if key:
        raise no_credentials(bucket, f"{key_variable} is invalid: give only the key, in Base64")
    raise no_credentials(
        bucket, f"{token_variable} is invalid: give only the token, sv=...&sig=..."
    )


def _make_client(config: Any, **arguments: Any) -> AzureStore:
    from obstore.store import AzureStore

    return AzureStore(config=config, **arguments)


AZURE = Provider(
    options={"account": "NAME", "endpoint": "http[s]://HOST:PORT", "credentials": "machine"},
    library_prefix="AZURE_",
    credential_variables=(KEY_VARIABLE, TOKEN_VARIABLE),
    authorities_variable="SSL_CERT_FILE",
    access=_access,
    make_client=_make_client,
    has_checksums=False,
    server="the Blob service of the account",
    permissions={"put": "Write", "get": "Read", "list": "List", "delete": "Delete"},
    missing_object_code="BlobNotFound",
    missing_bucket_code="ContainerNotFound",
    final_codes=FINAL_CODES,
    # When one upload of a blob completes, Azure discards the blocks of all others.
    passing_codes={"InvalidBlockList": UPLOAD_LOST, "ServerBusy": THROTTLED},
    usual_codes={
        401: "AuthenticationFailed",
        403: "AuthorizationFailure",
        413: "RequestBodyTooLarge",
    },
    token_remedy="check its managed identity or workload identity, and AZURE_CLIENT_ID",
)
