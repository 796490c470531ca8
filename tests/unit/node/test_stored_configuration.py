"""A node refuses a data directory that contradicts its settings, and names the flag at fault."""

from types import SimpleNamespace

import pytest

from distlog.errors import ConfigurationInvalid
from distlog.node.config import load
from distlog.node.real import node_settings
from distlog.node.settings import stored_configuration

MEMBER = SimpleNamespace(voters={"n1": "a", "n2": "b", "n3": "c"}, cluster_id="c", shard=0)


def refusal(**flags):
    with pytest.raises(ConfigurationInvalid) as raised:
        stored_configuration(node_settings(load(flags, {})), MEMBER)
    return str(raised.value)


def test_single_node_on_a_members_directory_needs_another():
    text = refusal()
    assert text.startswith("--data-dir: data/n1 belongs to the cluster of n1, n2, n3")
    assert "peers" not in text


def test_other_peers_are_named():
    assert refusal(node_id="n1", peers="n1=127.0.0.1:1,n4=127.0.0.1:2").startswith(
        "peers: lists n1, n4"
    )
