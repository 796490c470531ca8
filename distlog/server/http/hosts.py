"""Checks the header `Host`, against DNS rebinding.

A web page can point its own name at this node's address, and then read the responses.
But the page's requests still carry that name in `Host`.
"""

import ipaddress
import re
from collections.abc import Callable, Collection

HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::[0-9]{1,5})?")
# Returns the names of this node beside localhost, in lower case.
# `*.example.com` stands for one more label.
HostNames = Callable[[], Collection[str]]


def host_problem(header: str, host_names: HostNames) -> str:
    """Return why a request with this `Host` is not meant for this node; "" if it is."""
    found = HOST.fullmatch(header.lower())
    name = (found[1] or found[2]).removesuffix(".") if found else ""
    if name == "localhost" or name.endswith(".localhost") or _is_ip_address(name):
        return ""
    wildcard = f"*.{name.partition('.')[2]}"
    if name and not {name, wildcard}.isdisjoint(host_names()):
        return ""
    return (
        f"{header!r} is not a name of this node: use its address, or add the name to "
        "--console-hosts"
    )


def _is_ip_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
