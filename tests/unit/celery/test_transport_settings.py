"""The parts of the transport that need no node: settings, patterns, names and due times."""

import pytest
from kombu import Connection

from distlog.celery.bridge.bindings import matches
from distlog.celery.bridge.queue_topics import topic_part
from distlog.celery.envelope import Envelope
from distlog.celery.launcher import BRIDGES, THREADS
from distlog.celery.link import Link
from distlog.celery.protocol import TlsFiles
from distlog.celery.settings import settings_of
from distlog.celery.tasks import publish_request
from distlog.errors import InvalidRequest


def test_all_urls_name_one_cluster():
    connection = Connection("distlog://ann:p%40ss@a:1/shop?ssl_ca_certs=/ca;distlog://[::1]")
    client, opening = settings_of(connection)
    assert client.addresses == ("a:1", "[::1]:8400")
    assert (client.user, client.password, opening.settings.prefix) == ("ann", "p@ss", "shop")
    assert client.tls == TlsFiles("/ca", "", "")
    assert "p@ss" not in repr(client)
    connection.maybe_switch_next()
    assert settings_of(connection) == (client, opening)


@pytest.mark.parametrize(
    ("url", "options", "named"),
    [
        ("distlog://a/b.c", {}, "broker_url"),
        ("distlog://a", {"transport_options": {"attempts": 0}}, "attempts"),
        ("distlog://a", {"transport_options": {"insecure_passwords": "no"}}, "insecure_passwords"),
    ],
)
def test_wrong_setting_is_named(url, options, named):
    with pytest.raises(InvalidRequest, match=named):
        settings_of(Connection(url, **options))


@pytest.mark.parametrize("name", ["cleanup.policy", "retention.bytes", "retention.ms"])
def test_retention_is_refused(name):
    connection = Connection("distlog://a", transport_options={"topic_configs": {name: "1"}})
    with pytest.raises(InvalidRequest, match=f"topic_configs: .* remove {name}"):
        settings_of(connection)


def test_topic_patterns():
    keys = ["", "a", "a.b", "a.b.c", "ab", "c"]
    expected = {
        "#": keys,
        "": [""],
        "*": ["a", "ab", "c"],
        "a.#": ["a", "a.b", "a.b.c"],
        "a.*": ["a.b"],
        "#.c": ["a.b.c", "c"],
        "a.#.b.#": ["a.b", "a.b.c"],
    }
    for pattern, matched in expected.items():
        assert [key for key in keys if matches("topic", pattern, key)] == matched


def test_unusual_names_stay_apart():
    names = ["a_b", "a@b", "a b", "x" * 300, "x" * 301]
    assert len({topic_part(name) for name in names}) == len(names)
    assert topic_part("mail.high") == "mail.high"


def test_due_times():
    def due_ms(eta):
        return publish_request(Envelope("", headers={"task": "t", "eta": eta})).due_ms

    assert due_ms("2100-01-01T00:00:00") == due_ms("2100-01-01T02:00:00+02:00") == 4102444800000
    assert {due_ms(each) for each in (None, "soon", "1960-01-01T00:00:00")} == {None}


def test_password_may_be_a_function():
    passwords = iter(["first", "second", 3])
    connection = Connection("distlog://ann@a", password=lambda: next(passwords))
    assert [settings_of(connection)[0].password for _ in range(2)] == ["first", "second"]
    with pytest.raises(InvalidRequest, match="broker_password"):
        settings_of(connection)


def test_bridge_of_an_earlier_password_ends_with_its_last_link():
    def link_with(password):
        return Link(settings_of(Connection("distlog://rotated@127.0.0.1:1", password=password))[0])

    def passwords():
        bridges = [*BRIDGES, *(settings for _, settings in THREADS)]
        return {settings.password for settings in bridges if settings.user == "rotated"}

    first = link_with("first")
    second = link_with("second")
    assert passwords() == {"first", "second"}
    first.close()
    second.close()
    link_with("third").close()
    assert passwords() == {"third"}
