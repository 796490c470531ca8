"""The monitoring pages name topics, groups and subjects only as the access rules allow."""

from types import SimpleNamespace

import pytest

from distlog.base.runtime import SystemClock
from distlog.node.monitoring.collector import NAMING_LABELS
from distlog.node.monitoring.metrics import METRICS
from distlog.node.monitoring.scrapers import Scrapers
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import PolicyEnforcer
from distlog.security.policy import Permission, Policy, RoleMembership
from tests.support.authorities import NODE_NAME, Pki, der_of

MEMBER = SimpleNamespace(began_as_member=True, has_caught_up=False)
RULES = (
    Permission("admin", "*", "*"),
    Permission("shop", "topic:*", "consume"),
    Permission("watchers", "cluster:*", "describe"),
    RoleMembership("probe", "watchers"),
)
# The node itself chooses the values of these labels, or they name nodes.
HARMLESS_LABELS = """
    action api cause cluster_id code direction disk error event follower kind level limit member
    method node_id outcome package port quota reason result role shard state status version
"""


def check_of(pki, authorizer, policy=MEMBER):
    """Return a function that tells whether a client of this name sees the names."""
    credentials = pki.credentials(pki.node("n1"))
    scrapers = Scrapers(policy, authorizer, credentials, NODE_NAME, SystemClock())
    return lambda name: scrapers.may_see_names(der_of(pki.client(name)))


@pytest.mark.parametrize("staleness", ["", "the node lags"])
def test_last_known_rules_decide(tmp_path, staleness):
    authorizer = Authorizer(PolicyEnforcer(Policy(RULES)), administrators=["rescue"])
    authorizer.staleness = staleness
    authorizer.is_behind = bool(staleness)
    sees = check_of(Pki(tmp_path), authorizer)
    names = "admin", "probe", "rescue", "shop", "stranger", "watchers"
    assert list(filter(sees, names)) == ["admin", "probe", "rescue"]


def test_every_certificate_sees_names_without_rules(tmp_path):
    assert check_of(Pki(tmp_path), Authorizer.open_to_all())("probe")


def test_node_without_rules_yet_withholds_quietly(tmp_path, caplog):
    joining = SimpleNamespace(began_as_member=False, has_caught_up=False)
    sees = check_of(Pki(tmp_path), Authorizer.open_to_all(), joining)
    assert not sees("probe")
    joining.has_caught_up = True
    assert sees("probe")
    assert not check_of(Pki(tmp_path), Authorizer())("probe")
    assert caplog.messages == []


def test_log_names_the_subject_once(tmp_path, caplog):
    sees = check_of(Pki(tmp_path), Authorizer(PolicyEnforcer(Policy(RULES))))
    assert not any(map(sees, ["shop"] * 3))
    (message,) = caplog.messages
    assert message.endswith("deny it `describe` subject=shop")


@pytest.mark.parametrize("has_peer_ca", [False, True])
def test_node_certificate_needs_no_rule(tmp_path, has_peer_ca):
    clients = Pki(tmp_path / "clients", "clients")
    nodes = Pki(tmp_path / "nodes", "nodes") if has_peer_ca else clients
    nodes.node("n1")
    credentials = nodes.credentials(nodes.paths("n1", clients.ca, nodes.ca if has_peer_ca else ""))
    authorizer = Authorizer(PolicyEnforcer(Policy(RULES)))
    scrapers = Scrapers(MEMBER, authorizer, credentials, NODE_NAME, SystemClock())
    assert scrapers.may_see_names(der_of(nodes.node("n2")))
    assert scrapers.may_see_names(der_of(clients.node("n3"))) != has_peer_ca


def test_each_label_is_known_as_naming_or_harmless():
    labels = {label for metric in METRICS.values() for label in metric.labels}
    assert labels - NAMING_LABELS <= set(HARMLESS_LABELS.split())
