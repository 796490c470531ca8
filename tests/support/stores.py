"""Object stores for tests: directories, or prefixes in the buckets of local servers.

`make test-with PROGRAM=stores` runs each test that takes `store_url`, once for each provider.
"""

import base64
import hmac
import os
import uuid
from pathlib import Path
from urllib.parse import urlencode

from distlog.base.disk import RealDisk
from distlog.base.object_store.interface import ObjectStore
from distlog.base.object_store.urls import open_store

# Set only in the network namespace of `make test-with PROGRAM=stores`: the scheme of `store_url`.
SCHEME_VARIABLE = "TEST_STORE_SCHEME"
BUCKET = "tests"
ACCOUNT = "account"
S3_PORT = 8333
# Google's client cannot log in to an S3 server, so SeaweedFS asks for no login at this port.
OPEN_PORT = 8334
# There, multipart uploads need a bucket without an owner.
OPEN_BUCKET = "open"
AZURE_PORT = 10000
ENDPOINTS = {
    "s3": f"http://127.0.0.1:{S3_PORT}",
    "az": f"http://127.0.0.1:{AZURE_PORT}/{ACCOUNT}",
    "gs": f"http://127.0.0.1:{OPEN_PORT}",
}
KEYS = {"AWS_ACCESS_KEY_ID": "test-access-key", "AWS_SECRET_ACCESS_KEY": "test-secret-key"}
ACCOUNT_KEY = base64.b64encode(b"test-account-key").decode()
SAS_VERSION = "2019-12-12"
SAS_EXPIRY = "2100-01-01T00:00:00Z"


def s3_url(endpoint: str, bucket: str = BUCKET) -> str:
    assert endpoint.startswith("http://127.0.0.1:")
    return f"s3://{bucket}/{uuid.uuid4().hex}?endpoint={endpoint}&region=us-east-1"


def bucket_url(scheme: str, bucket: str = "", endpoint: str = "") -> str:
    """Return the URL of a new prefix, by default at a server of `make test-with PROGRAM=stores`."""
    assert is_isolated(), "use `make test-with PROGRAM=stores`, which reaches no metadata service"
    bucket = bucket or (OPEN_BUCKET if scheme == "gs" else BUCKET)
    account = f"account={ACCOUNT}&" if scheme == "az" else ""
    endpoint = endpoint or ENDPOINTS[scheme]
    return f"{scheme}://{bucket}/{uuid.uuid4().hex}?{account}endpoint={endpoint}"


def is_isolated() -> bool:
    """Tell whether this process has no network but loopback."""
    routes = Path("/proc/net/route").read_text().splitlines()[1:]
    addresses = Path("/proc/net/if_inet6")
    ipv6 = addresses.read_text().splitlines() if addresses.exists() else []
    return not routes and all(line.endswith(" lo") for line in ipv6)


def new_store_url(directory: Path) -> str:
    """Return the URL of an empty store.  Any credentials for it are in the environment."""
    if scheme := os.environ.get(SCHEME_VARIABLE):
        return bucket_url(scheme)
    directory.mkdir()
    return str(directory)


def store_at(url: str) -> ObjectStore:
    return open_store(url, RealDisk(), os.environ if SCHEME_VARIABLE in os.environ else KEYS)


def sas_token(permissions: str = "rwdl", expiry: str = SAS_EXPIRY) -> str:
    """Return a SAS for the container.  Azurite fails a batch of deletions with an account SAS."""
    # Azure signs these fields in this order.  The empty ones are restrictions and headers.
    signed = [permissions, "", expiry, f"/blob/{ACCOUNT}/{BUCKET}", "", "", "", SAS_VERSION, "c"]
    return _signed_query({"sp": permissions, "se": expiry, "sr": "c"}, signed + 6 * [""])


def account_sas_token() -> str:
    """Return a SAS that may create containers."""
    signed = [ACCOUNT, "wc", "b", "c", "", SAS_EXPIRY, "", "", SAS_VERSION, ""]
    return _signed_query({"sp": "wc", "se": SAS_EXPIRY, "ss": "b", "srt": "c"}, signed)


def _signed_query(fields: dict[str, str], signed: list[str]) -> str:
    signature = hmac.digest(base64.b64decode(ACCOUNT_KEY), "\n".join(signed).encode(), "sha256")
    return urlencode(fields | {"sv": SAS_VERSION, "sig": base64.b64encode(signature).decode()})
