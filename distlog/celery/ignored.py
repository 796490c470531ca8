"""Warns of the settings that an app brings along from Redis or RabbitMQ, and that do nothing."""

from collections.abc import Mapping
from typing import Any

from kombu import Connection

from distlog.celery.once import warn_once
from distlog.celery.settings import STEP_COUNT_MAX, TLS_FILES, Options, steps_in, tls_options

# kombu keeps its retry policy among the transport options.
KOMBU_OPTIONS = frozenset(
    [
        "callback",
        "connect_retries_timeout",
        "errback",
        "interval_max",
        "interval_start",
        "interval_step",
        "max_retries",
        "on_revive",
        "retry_errors",
    ]
)
# The value of `ssl.CERT_REQUIRED`.
CERT_REQUIRED = 2
# TLS options that only ask for what distlog always does.
TLS_FACTS = {
    "cert_reqs": (CERT_REQUIRED, "required", "CERT_REQUIRED"),
    "check_hostname": (True,),
}
# The default of `broker_heartbeat`, and the values of a connection without heartbeats.
USUAL_HEARTBEATS = (120, 0, None)
# Priorities need no declaration.
FULFILLED_ARGUMENTS = frozenset(["x-max-priority"])
ADVICE = {
    "global_keyprefix": "apps share their queues unless the paths of their broker URLs differ",
    "visibility_timeout": "a worker keeps its task for as long as it reaches the cluster",
    "confirm_publish": "every send waits for the cluster's confirmation",
    "queue_order_strategy": (
        "a worker serves its queues in turns; within a queue, high priorities come first, or "
        "with `reverse_priorities` low ones, as on Redis"
    ),
    "priority_steps": f"give at most {STEP_COUNT_MAX} whole numbers from 0 to 255",
    "cert_reqs": "the nodes are always verified; specify their CA in `ca_certs`",
    "auto_delete": "the queue's topics stay until you delete them",
    "x-expires": "the queue's topics stay until you delete them",
    "x-message-ttl": "use a task's `expires` instead",
    "x-dead-letter-exchange": "dead letters go to the topic PREFIX.dead.QUEUE",
    "x-delivery-limit": "use the transport option `attempts` instead",
}


def warn_of_settings(connection: Connection) -> None:
    """Warn of each setting of a connection that has no effect."""
    options = connection.transport_options
    names = [each for each in options if each not in {*Options.__struct_fields__, *KOMBU_OPTIONS}]
    if "priority_steps" in options and not steps_in(options["priority_steps"]):
        names.append("priority_steps")
    for name in names:
        _warn("broker_transport_options", name)
    for name, value in tls_options(connection.ssl).items():
        if name not in TLS_FILES and value not in TLS_FACTS.get(name, ()):
            _warn("broker_use_ssl", name)
    if connection.heartbeat not in USUAL_HEARTBEATS:
        _warn("the app", "broker_heartbeat")
    if connection.login_method:
        _warn("the app", "broker_login_method")
    if connection._failover_strategy != "round-robin":
        _warn("the app", "broker_failover_strategy")


def warn_of_arguments(arguments: Mapping[str, Any] | None, *, auto_delete: object = False) -> None:
    """Warn of the arguments of a task queue, or of a consumer."""
    for name in arguments or ():
        if name not in FULFILLED_ARGUMENTS:
            _warn("a queue", name)
    if auto_delete:
        _warn("a queue", "auto_delete")


def _warn(source: str, name: object) -> None:
    advice = ADVICE.get(str(name), "remove it")
    warn_once(
        "a setting has no effect with distlog name=%r of=%r advice=%r", str(name), source, advice
    )
