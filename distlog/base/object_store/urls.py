"""Open a store by its URL: a path, file:///PATH, or SCHEME://BUCKET/PREFIX?OPTION=VALUE.

Credentials come only from the environment, so a URL is safe to print.
Errors never quote an invalid URL, because it may contain credentials.
"""

import contextlib
import importlib
import re
from collections.abc import Callable, Mapping
from urllib.parse import parse_qsl, unquote

from distlog.base.disk import Disk
from distlog.base.object_store.azure import AZURE
from distlog.base.object_store.bucket import BucketStore
from distlog.base.object_store.directory import DirectoryStore
from distlog.base.object_store.endpoints import ENDPOINT, ENDPOINT_FORM, is_endpoint
from distlog.base.object_store.google import GOOGLE
from distlog.base.object_store.interface import KEY, ObjectStore, RetryPolicy
from distlog.base.object_store.provider import Access, Bucket, Environment
from distlog.base.object_store.s3 import REGION, S3
from distlog.errors import ConfigurationInvalid, DiskFailed, InvalidRequest

PROVIDERS = {"s3": S3, "az": AZURE, "gs": GOOGLE}
BUCKET_URL = re.compile(
    r"(s3|az|gs)://([A-Za-z0-9][\w.-]{1,254})(?:/([^?]*))?(?:\?(.*))?", re.ASCII
)
OPTIONS = {
    "endpoint": ENDPOINT,
    "region": REGION,
    "account": re.compile(r"[a-z0-9]{3,24}"),
    "credentials": re.compile("machine"),
}
# A mistyped URL, a connection string or a SAS token must not become the name of a directory.
NO_PATH = re.compile(
    r"\0|://|^(s3:|az:/|gs:/|file:)|AccountKey=|SharedAccessSignature=|[?&]sig=", re.I
)
# If a provider's variables are set with this prefix, they hold the credentials for the backups.
# The plain variables then remain for the nodes' object store.
BACKUP_PREFIX = "BACKUP_"
AUTHORITIES_SIZE_MAX = 4 << 20
URL_FORMS = "s3://BUCKET/PREFIX, az://CONTAINER/PREFIX?account=NAME or gs://BUCKET/PREFIX"
FORMS = (
    f"use a directory, file:///DIRECTORY, {URL_FORMS}; credentials belong in AWS_ACCESS_KEY_ID and "
    "AWS_SECRET_ACCESS_KEY, in AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN, or in the "
    "file that GOOGLE_APPLICATION_CREDENTIALS specifies"
)


def open_store(
    url: str,
    disk: Disk,
    environ: Mapping[str, str],
    *,
    retry_policy: RetryPolicy | None = None,
    has_backups: bool = False,
    warn: Callable[[str], None] = lambda _text: None,
) -> ObjectStore:
    """Return the store at `url`, without a request to it.

    Args:
        has_backups: Whether to prefer the variables with BACKUP_PREFIX.
        warn: Gets a sentence if obstore will use other credentials than the URL asks for.

    Raises InvalidRequest for an invalid URL or if obstore is not installed, and the errors of
    `access_to`.
    """
    location = parse_url(url)
    if isinstance(location, str):
        return DirectoryStore(disk, location)
    provider = PROVIDERS[location.scheme]
    access = access_to(location, disk, environ, has_backups=has_backups)
    if access.overridden_by:
        warn(f"{access.overridden_by} overrides {access.identity} for {location.url}: remove it")
    try:
        importlib.import_module("obstore")
    except ImportError:
        problem = "needs obstore, which is not installed: pip install obstore"
        raise InvalidRequest(location.url, problem) from None
    return BucketStore(
        provider,
        location,
        access,
        retry_policy=retry_policy or RetryPolicy(),
        authorities=_authorities(disk, environ, provider.authorities_variable),
    )


def parse_url(url: str) -> str | Bucket:
    """Return the path of a directory, or a bucket.  Raises InvalidRequest."""
    if url.startswith("file:///"):
        url = unquote(url.removeprefix("file://"))
    elif found := BUCKET_URL.fullmatch(url):
        scheme, name, path, query = found.groups("")
        prefix = path.strip("/")
        if prefix and not KEY.fullmatch(prefix):
            problem = (
                "a prefix may contain letters, digits and _-./, and no part may begin with a dot"
            )
            raise InvalidRequest("object store", problem)
        return Bucket(scheme, name, prefix, _options(query, PROVIDERS[scheme].options))
    if not url or NO_PATH.search(url):
        raise InvalidRequest("object store", FORMS)
    return url


def _options(query: str, known: Mapping[str, str]) -> dict[str, str]:
    options = dict(parse_qsl(query, keep_blank_values=True))
    if not all(name in known and OPTIONS[name].fullmatch(options[name]) for name in options):
        forms = ", ".join(f"{name}={example}" for name, example in known.items())
        problem = f"the options of the URL are {forms}; keys and tokens belong in the environment"
        raise InvalidRequest("object store", problem)
    if "endpoint" in options and not is_endpoint(options["endpoint"]):
        raise InvalidRequest("object store", f"the endpoint must be {ENDPOINT_FORM}")
    return options


def access_to(
    bucket: Bucket, disk: Disk, environ: Mapping[str, str], *, has_backups: bool = False
) -> Access:
    """Find the server and the credentials of a bucket, without obstore.

    Raises ObjectStoreFailed without credentials, InvalidRequest and ConfigurationInvalid.
    """
    provider = PROVIDERS[bucket.scheme]
    # A value from a file often ends with a line break.
    variables = {name: value.strip() for name, value in environ.items() if value.strip()}
    own = {name for name in variables if name.startswith(BACKUP_PREFIX + provider.library_prefix)}
    if not (has_backups and own):
        return provider.access(bucket, Environment(variables, "", disk))
    if unknown := own - {BACKUP_PREFIX + each for each in provider.credential_variables}:
        problem = "is unknown: the region, account and endpoint of the backups belong in their URL"
        raise ConfigurationInvalid(min(unknown), problem)
    return provider.access(bucket, Environment(variables, BACKUP_PREFIX, disk))


def _authorities(disk: Disk, environ: Mapping[str, str], variable: str) -> bytes:
    path = environ.get(variable, "").strip()
    if not path:
        return b""
    try:
        with contextlib.closing(disk.open(path, writable=False)) as file:
            data = file.read_at(0, AUTHORITIES_SIZE_MAX)
    except DiskFailed as error:
        raise InvalidRequest("object store", f"cannot read {variable}: {error}") from None
    if b"-----BEGIN CERTIFICATE-----" not in data:
        raise InvalidRequest("object store", f"{variable} has no certificate as PEM: {path}")
    return data
