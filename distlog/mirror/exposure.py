"""Keeps a new copy of protected topics out of a cluster that lets everybody read them.

The mirror copies no ACLs, and cannot tell whether those of two clusters mean the same.  So it only
demands that the target has some.
"""

from distlog.base.addresses import host_and_port, is_loopback
from distlog.base.display import count_text
from distlog.client import Client
from distlog.client.topic_admin import list_available
from distlog.errors import InvalidRequest, NotAuthorized
from distlog.mirror.mirror import Mirror
from distlog.mirror.values import SourceFailed
from distlog.state.configs import MIRROR_SOURCE

REMEDY = (
    "add the ACLs here first, with `distlog acl add` or kafka-acls; to let everybody do "
    "everything, run `distlog acl add '*' '*' '*'`"
)


async def exposure_of(mirror: Mirror, *, has_tls: bool, is_promotion: bool = False) -> str | None:
    """Return why the copy must not begin, with the remedy.  Raises FAILURES.

    Args:
        has_tls: Whether the command reaches the target by TLS.
    """
    client = mirror.client
    is_trial = not has_tls and await _is_on_loopback(client)
    if is_trial or await _has_begun(mirror, is_promotion=is_promotion):
        return None
    if await _is_protected(client):
        return None
    try:
        acls = await mirror.source.acls()
    except SourceFailed as error:
        reason = f"the source does not list its ACLs ({error})"
    else:
        if not acls:
            return None
        reason = f"the source has {count_text(len(acls), 'ACL')}"
    problem = "this cluster has no ACL rule, so each of its clients could read the copies"
    return f"{reason}, and {problem}: {REMEDY}"


async def _is_on_loopback(client: Client) -> bool:
    """Tell whether the nodes name only loopback addresses.  --server could be a tunnel."""
    addresses = [host_and_port(server.address) for server in await client.servers()]
    hosts = [host for host, _ in filter(None, addresses)]
    return bool(hosts) and all(map(is_loopback, hosts))


async def _has_begun(mirror: Mirror, *, is_promotion: bool) -> bool:
    """Tell whether the target mirrors this source, or a repeated promotion has nothing to copy."""
    here, _ = await list_available(mirror.client)
    there = await mirror.source.topics(mirror.options)
    prefix = f"{there.cluster_id}/"
    if any(topic.configs.get(MIRROR_SOURCE, "").startswith(prefix) for topic in here):
        return True
    names = {topic.name for topic in here}
    return is_promotion and names.issuperset([*there.topics, *there.failures])


async def _is_protected(client: Client) -> bool:
    try:
        return bool(await client.policy())
    except InvalidRequest, NotAuthorized:
        # The node has a policy file, or does not let this login list the rules.
        return True
