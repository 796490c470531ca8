"""Checks whether a certificate belongs to a node of this cluster.

The template is KIND:TEXT, where {node} stands for the id of the node: `URI:distlog://node/{node}`,
`DNS:{node}.log.example`.  If the template lacks {node}, a certificate with that name can be any
node.  The template ANY accepts every name, so it needs an authority that signs only nodes.
"""

import re
from collections.abc import Sequence

ANY = "any"
NODE = "{node}"
# The start of the common name in certificates of nodes from `distlog certs`.
NODE_SUBJECT = "distlog://node/"
NODE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
NAMES_SHOWN_MAX = 5
NAME_SHOWN_LENGTH_MAX = 100


def peer_name_problem(template: str, names: Sequence[str], node_id: str | None) -> str | None:
    """Return why a certificate does not belong to the node `node_id`, or None if it does.

    Args:
        names: The certificate's names from `names_of`; () if there is no certificate.
        node_id: None accepts the certificate of any node.
    """
    if template == ANY:
        return None
    has = ", ".join(map(_printable, names[:NAMES_SHOWN_MAX])) or "no name"
    if node_id is None:
        if any(_could_be(template, name) for name in names):
            return None
        return (
            f"the certificate ({has}) is not a node's: it needs the name {template} "
            "(--tls-peer-name); clients need the other port"
        )
    wanted = _folded(template.replace(NODE, node_id))
    if any(_folded(name) == wanted for name in names):
        return None
    return (
        f"the certificate ({has}) does not belong to {node_id}: it needs the name "
        f"{template.replace(NODE, node_id)} (--tls-peer-name)"
    )


def _could_be(template: str, name: str) -> bool:
    """Tell whether `name` fits the template for any node id."""
    before, node, after = _folded(template).partition(NODE)
    name = _folded(name)
    if not node:
        return name == before
    if not (name.startswith(before) and name.endswith(after)):
        return False
    return NODE_ID.fullmatch(name[len(before) : len(name) - len(after)]) is not None


def _printable(name: str) -> str:
    """Return a name for one line of the log."""
    shown = "".join(each if each.isprintable() else "?" for each in name)
    if len(shown) <= NAME_SHOWN_LENGTH_MAX:
        return shown
    return shown[:NAME_SHOWN_LENGTH_MAX] + " [cut]"


def _folded(name: str) -> str:
    """Return a name for comparison.  Host names ignore case."""
    return name.lower() if name.startswith("DNS:") else name
