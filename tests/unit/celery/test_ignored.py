"""Each setting without an effect gets one warning."""

import re
import ssl

import pytest
from celery import Celery

from distlog.celery.ignored import warn_of_arguments, warn_of_settings
from distlog.celery.once import warn_once


@pytest.fixture(autouse=True)
def forget_warnings():
    warn_once.cache_clear()


def names_in(caplog):
    return re.findall(r"no effect with distlog name='(.*?)'", caplog.text)


@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ({}, []),
        ({"broker_transport_options": {"attempts": 3, "max_retries": 0, "socket_timeout": 1}}, []),
        ({"broker_transport_options": {"priority_steps": range(10)}}, []),
        ({"broker_transport_options": {"priority_steps": "0,9"}}, ["priority_steps"]),
        (
            {"broker_transport_options": {"global_keyprefix": "a", "atempts": 3}},
            ["global_keyprefix", "atempts"],
        ),
        ({"broker_use_ssl": {"ssl_cert_reqs": ssl.CERT_REQUIRED, "ca_certs": "ca.pem"}}, []),
        ({"broker_use_ssl": {"ssl_cert_reqs": ssl.CERT_NONE}}, ["cert_reqs"]),
        ({"broker_login_method": "EXTERNAL"}, ["broker_login_method"]),
        ({"broker_failover_strategy": "shuffle"}, ["broker_failover_strategy"]),
    ],
)
def test_settings(settings, names, caplog):
    app = Celery(broker="distlog://a", set_as_current=False)
    app.conf.update(settings)
    for _ in range(2):
        warn_of_settings(app.connection(heartbeat=app.conf.broker_heartbeat))
    assert names_in(caplog) == names


def test_arguments_of_queues(caplog):
    for _ in range(2):
        warn_of_arguments({"x-max-priority": 9, "x-message-ttl": 1}, auto_delete=True)
    assert names_in(caplog) == ["x-message-ttl", "auto_delete"]
