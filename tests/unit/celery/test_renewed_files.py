"""A bridge makes a new client after a fork, and after the replacement of its cluster."""

from pathlib import Path

from kombu import Connection

from distlog.celery.bridge.brokers import _client_of
from distlog.celery.settings import settings_of
from distlog.client.admin import routing_of
from tests.support.authorities import Pki


def test_new_client_keeps_the_last_good_files(tmp_path):
    pki = Pki(tmp_path)
    paths = pki.client("shop")
    files = {"ca_certs": paths.ca, "certfile": paths.cert, "keyfile": paths.key}
    settings, _ = settings_of(Connection("distlog://unused.invalid:8400", ssl=files))

    def chain_of_new_client():
        return routing_of(_client_of(settings)).pool._credentials.source.newest().chain

    first = chain_of_new_client()
    Path(paths.key).unlink()
    assert chain_of_new_client() == first
    pki.client("shop")
    assert chain_of_new_client() == Path(paths.cert).read_bytes()
