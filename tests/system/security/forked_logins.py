"""The program of test_forked_logins.py.  It runs in the directory of the certificates."""

import os
from functools import partial
from pathlib import Path

from celery import Celery

import distlog.celery  # noqa: F401
from distlog import SyncClient
from distlog.client.tls import tls_credentials
from distlog.errors import NotAuthenticated, Unreachable
from tests.unit.client.process.forked import in_child, values_in

ADDRESS = os.environ["DISTLOG_SERVER"]
PASSWORD = "a long password"
NOBODY = 65534


def sender(login="", token_file=None, name="guest"):
    app = Celery(broker=f"distlog://{login}{ADDRESS}")
    files = {"certfile": f"{name}.pem", "keyfile": f"{name}.key"}
    app.conf.broker_use_ssl = {"ca_certs": "ca.pem", **files}
    app.conf.broker_transport_options = {"token_file": token_file}
    return app


def failure_of(client):
    try:
        client.produce(b"never")
    except (NotAuthenticated, Unreachable) as error:
        return error


def main():
    # This certificate has no rights.
    guest = tls_credentials("ca.pem", "guest.pem", "guest.key")
    connect = partial(SyncClient, ADDRESS, credentials=guest)
    admin = connect(credentials=tls_credentials("ca.pem", "admin.pem", "admin.key"))
    admin.set_user("alice", PASSWORD)
    clients = {
        b"certificate": admin,
        b"variables": SyncClient(),
        b"password": connect(user="alice", password=PASSWORD),
        b"token file": connect(token_file="token"),
        b"token function": connect(token=Path("token").read_text),
    }
    senders = [
        sender(name="admin"),
        sender(f"alice:{PASSWORD}@"),
        sender(token_file="token"),
    ]

    def write():
        for name, client in clients.items():
            client.produce(name)
        for app in senders:
            app.send_task("task", retry=False)

    def write_and_fail():
        write()
        SyncClient().produce(b"new")
        assert isinstance(failure_of(connect(user="alice", password="wrong")), NotAuthenticated)
        stranger = connect(credentials=tls_credentials("other.pem"), timeout_s=2)
        assert "not signed by a CA" in str(failure_of(stranger))

    def write_without_files():
        """A server's workers often run as a user who cannot read the key."""
        Path("admin.key").rename("hidden.key")
        if os.getuid() == 0:
            os.setuid(NOBODY)
        admin.produce(b"no files")

    write()
    in_child(write_and_fail)
    in_child(write_without_files)
    write()
    assert values_in(admin, "default") == {**dict.fromkeys(clients, 3), b"new": 1, b"no files": 1}
    assert admin.describe_topic("celery.queue.celery").high_watermark == 3 * len(senders)


if __name__ == "__main__":
    main()
