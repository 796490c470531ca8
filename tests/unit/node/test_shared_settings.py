"""The texts by which shards compare their flags."""

import dataclasses
from types import SimpleNamespace

from distlog.base.flags import differing_flags
from distlog.node.config import ServeConfig, load
from distlog.node.shared_settings import shared_settings

ACCESS_PREFIXES = ("acl_", "oidc_", "tls_", "insecure", "allow_", "client_")
# The settings about access that have no text of their own.
COMPARED_WITH_OTHERS = {
    "acl_model",
    "oidc_audience",
    "oidc_audience_claim",
    "oidc_subject_claim",
    "oidc_groups_claim",
}
# These identify one node, or say only how it reaches the issuer.
LOCAL = {"tls_cert", "tls_key", "oidc_ca", "oidc_token_file"}


def texts(authorities=(), keys="", **changes):
    config = dataclasses.replace(load({}, {}), **changes)
    tokens = SimpleNamespace(settings="issuer", keys=SimpleNamespace(content=keys))
    authorization = SimpleNamespace(gate=SimpleNamespace(tokens=tokens), file_content="")
    pem = "".join(f"{each}\n-----END CERTIFICATE-----\n" for each in authorities).encode()
    credentials = SimpleNamespace(identity=SimpleNamespace(authorities=pem, peer_authorities=pem))
    log = SimpleNamespace(peers=SimpleNamespace(kafka_address_of=lambda _: ""))
    return shared_settings(config, authorization, credentials, log)


def test_every_setting_about_access_is_compared():
    names = {each.name for each in dataclasses.fields(ServeConfig)}
    compared = {flag[2:].replace("-", "_") for flag in texts()}
    assert compared <= names
    about_access = {each for each in names if each.startswith(ACCESS_PREFIXES)}
    assert about_access - compared == COMPARED_WITH_OTHERS | LOCAL


def test_order_and_paths_make_no_difference():
    def node(order, directory):
        return texts(
            authorities=order,
            keys="same",
            acl_administrators=tuple(order),
            oidc_keys=f"{directory}/keys",
            acl_administrators_password_file=f"{directory}/password",
        )

    assert node("ab", "/one") == node("ba", "/other")


def test_contents_of_files_make_a_difference():
    one = texts(authorities="a", keys="1", oidc_keys="file")
    other = texts(authorities="ab", keys="2", oidc_keys="file")
    assert differing_flags(one, other) == ("--oidc-keys", "--tls-ca")
