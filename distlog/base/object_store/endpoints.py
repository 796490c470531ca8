"""Checks the address of a server, and corrects one that names the bucket."""

import ipaddress
import re
from urllib.parse import urlsplit

from distlog.base.object_store.provider import Bucket

ENDPOINT = re.compile(
    r"https?://(?:[\w.-]+|\[[0-9a-fA-F:]+\])(?::[0-9]{1,5})?(?:/[\w./-]*)?", re.ASCII
)
# A name whose last part is a number counts as an IPv4 address.
HOST_NAME = re.compile(r"([\w-]{1,63}\.)*(?![0-9]+\.?$)[\w-]{1,63}\.?", re.ASCII)
ENDPOINT_FORM = "http[s]://HOST[:PORT], with a valid host, a port up to 65535, and no credentials"
CHECK_ENDPOINT = "check the endpoint, which must not name the bucket or container"


def is_endpoint(text: str) -> bool:
    try:
        url = urlsplit(text)
        if not HOST_NAME.fullmatch(url.hostname or ""):
            ipaddress.ip_address(url.hostname or "")
        return url.port != 0 and bool(ENDPOINT.fullmatch(text))
    except ValueError:
        return False


def endpoint_advice(bucket: Bucket, endpoint: str) -> str:
    """Return the remedy for listings that fail or are empty; "" without an endpoint."""
    if url := corrected_url(bucket, endpoint):
        return (
            "the endpoint seems to name the bucket, so any objects lie below a doubled path. "
            f"Use the URL {url} to keep them"
        )
    return CHECK_ENDPOINT if endpoint else ""


def corrected_url(bucket: Bucket, endpoint: str) -> str:
    """If the endpoint names the bucket too, return a correct URL of the same objects; else "".

    obstore appends the bucket to the endpoint.  If the endpoint already names the bucket, the
    server takes the second name for the start of a key.  All requests but listings then work.
    """
    if bucket.options.get("account") == bucket.name:
        # An endpoint of Azure rightly names the account.
        return ""
    scheme, host, path, _, _ = urlsplit(endpoint)
    before, found, after = f"{path}/".partition(f"/{bucket.name}/")
    if found:
        short_endpoint = f"{scheme}://{host}{before}"
        folder = after
    elif host.startswith(f"{bucket.name}."):
        short_endpoint = f"{scheme}://{host.removeprefix(f'{bucket.name}.')}"
        folder = path
    else:
        return ""
    prefix = f"{folder.strip('/')}/{bucket.name}/{bucket.prefix}".strip("/")
    options = bucket.options | {"endpoint": short_endpoint}
    query = "&".join(f"{name}={value}" for name, value in options.items())
    return f"{bucket._replace(prefix=prefix).url}?{query}"
