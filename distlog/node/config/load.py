"""Reads the configuration.  Flags take precedence over variables, the file, and the defaults."""

import dataclasses
import difflib
import re
import tomllib
from collections.abc import Iterable, Mapping
from typing import Any

from distlog.base.addresses import is_safe_url
from distlog.base.display import os_problem
from distlog.base.shard_roles import CONTROLLER
from distlog.base.texts import decode_text
from distlog.cluster.discovery.backend import Backend
from distlog.errors import ConfigurationInvalid
from distlog.node.config.kinds import DiscoveryChoice, show_bytes
from distlog.node.config.table import ENVIRONMENT_PREFIX, REQUIRED, SETTINGS, ServeConfig, Setting

# Variables that are not settings of a node.
ENVIRONMENT_OTHERS = (
    "DISTLOG_SERVER",
    "DISTLOG_CLIENT_ID",
    "DISTLOG_LOGIN",
    "DISTLOG_PASSWORD_FILE",
    "DISTLOG_TOKEN_FILE",
    "DISTLOG_DEBUG",
    "DISTLOG_CONFIG",
)
# Kubernetes sets DISTLOG_SERVICE_HOST, DISTLOG_UI_PORT_80_TCP and the like in every pod if there
# are services named "distlog" and "distlog-ui".
# The variables of the test suite begin with DISTLOG_TEST_.
ENVIRONMENT_LINKS = re.compile(
    r"DISTLOG_(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?"
    r"|PORT(_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)"
    r"|DISTLOG_TEST_.*"
)
# An unknown variable counts as misspelled if it is at least this similar to a setting, on a scale
# from 0 to 1.  DISTLOG_SERVERS is misspelled, DISTLOG_VERSION is not.
MISSPELLED_MIN = 0.8

# Size limit of the file in bytes.  Without it, reading a device would never end.
FILE_SIZE_MAX = 1 << 20


def load(flags: Mapping[str, str], environ: Mapping[str, str]) -> ServeConfig:
    """Return the checked configuration.

    Args:
        flags: Values from the command line by setting name, and "config" for the file.
        environ: The environment of the process.

    Raises ConfigurationInvalid for anything unknown, malformed or contradictory.
    """
    check_environment(environ)
    path = flags.get("config") or environ.get("DISTLOG_CONFIG")
    in_file = read_file(path) if path else {}
    values: dict[str, Any] = {}
    for row in SETTINGS:
        for source, value in (
            (row.flag, flags.get(row.name)),
            (row.variable, environ.get(row.variable)),
            (f"{row.name} in {path}", in_file.get(row.name)),
        ):
            if value is not None:
                values[row.name] = _read(row, source, value)
                break
    return _check(_derive(values), given=values.keys())


def check_environment(environ: Mapping[str, str]) -> None:
    """Raise ConfigurationInvalid for a variable that looks like a misspelled setting.

    Otherwise the node would silently use the setting's default.
    """
    known = [name.removeprefix(ENVIRONMENT_PREFIX) for name in known_variables()]
    for name in unknown_variables(environ):
        own_part = name.removeprefix(ENVIRONMENT_PREFIX)
        found = difflib.get_close_matches(own_part, known, n=1, cutoff=MISSPELLED_MIN)
        if found:
            problem = f"there is no such variable; did you mean {ENVIRONMENT_PREFIX}{found[0]}?"
            raise ConfigurationInvalid(name, problem)


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the DISTLOG_* variables that are not settings, without those that Kubernetes sets."""
    known = known_variables()
    return [
        name
        for name in sorted(environ)
        if name.startswith(ENVIRONMENT_PREFIX)
        and name not in known
        and not ENVIRONMENT_LINKS.fullmatch(name)
    ]


def known_variables() -> list[str]:
    return [row.variable for row in SETTINGS] + list(ENVIRONMENT_OTHERS)


def read_file(path: str) -> dict[str, Any]:
    """Return the keys and values of a TOML file.

    Raises ConfigurationInvalid for a key that is not a setting.
    """
    try:
        with open(path, "rb") as file:
            data = file.read(FILE_SIZE_MAX + 1)
        if len(data) > FILE_SIZE_MAX:
            raise ConfigurationInvalid(path, f"has more than {show_bytes(FILE_SIZE_MAX)}")
        content = tomllib.loads(decode_text(data))
    except (OSError, ValueError, RecursionError) as error:
        problem = os_problem(error)
        raise ConfigurationInvalid(path, f"cannot be read as a TOML file: {problem}") from error
    known = [row.name for row in SETTINGS]
    for name in content:
        if name not in known:
            raise ConfigurationInvalid(
                f"{name} in {path}", f"there is no such key{nearest(name, known)}"
            )
    return content


def nearest(name: str, known: Iterable[str]) -> str:
    """Return "; did you mean X?" for the known name that is most similar to `name`, or ""."""
    matches = difflib.get_close_matches(name, list(known), n=1)
    return f"; did you mean {matches[0]}?" if matches else ""


def _read(row: Setting, source: str, value: object) -> Any:
    try:
        return row.read(value)
    except ValueError as error:
        raise ConfigurationInvalid(source, f"{error}, not {value!r}") from error


def _derive(values: Mapping[str, Any]) -> ServeConfig:
    """Fill in the defaults that depend on other settings."""
    config = ServeConfig(**values)
    if "data_dir" not in values:
        config = dataclasses.replace(config, data_dir=f"data/{config.node_id}")
    if "peer_listen" not in values and config.peers and config.node_id in config.peers:
        config = dataclasses.replace(config, peer_listen=config.peers[config.node_id])
    if "acl_replicated" not in values:
        is_default = config.tls_cert is not None and config.acl_policy is None
        config = dataclasses.replace(config, acl_replicated=is_default)
    if "discovery" not in values and config.peers:
        config = dataclasses.replace(config, discovery=DiscoveryChoice(Backend.STATIC))
    return config


def _check(config: ServeConfig, given: Iterable[str]) -> ServeConfig:
    """Raise ConfigurationInvalid for settings that contradict each other."""
    if config.peers is not None:
        if "node_id" not in given:
            raise ConfigurationInvalid(
                "--node-id", "is required with --peers: choose one of its ids"
            )
        if config.node_id not in config.peers:
            names = ", ".join(config.peers)
            raise ConfigurationInvalid(
                "--peers", f"must contain this node: {config.node_id} is not in {names}"
            )
    _check_beginning(config, given)
    _check_shard(config)
    _check_serf(config, given)
    _check_tls(config, given)
    _check_passwords(config, given)
    _check_tokens(config, given)
    _check_acl(config)
    for flag, address in (
        ("--listen", config.listen),
        ("--peer-listen", config.peer_listen),
        ("--http-listen", config.http_listen),
        ("--console-listen", config.console_listen),
        *(("--kafka-listen", each) for each in config.kafka_listen),
    ):
        if address is None or address.is_loopback:
            continue
        if not config.insecure and config.tls_cert is None:
            problem = (
                f"other machines can reach {address}, and the connections are not encrypted or "
                "authenticated: give --tls-cert, --tls-key and --tls-ca, listen on 127.0.0.1, or "
                "add --insecure if the network is trusted"
            )
            raise ConfigurationInvalid(flag, problem)
    if config.listen.is_wildcard and config.advertise is None:
        problem = f"is required because clients cannot connect to --listen {config.listen}"
        raise ConfigurationInvalid("--advertise", problem)
    _check_kafka(config, given)
    if config.election_timeout_min_s >= config.election_timeout_max_s:
        problem = f"must be more than --election-timeout-min-s ({config.election_timeout_min_s:g})"
        raise ConfigurationInvalid("--election-timeout-max-s", problem)
    # A follower must tolerate one or two lost heartbeats without starting an election.
    if config.heartbeat_interval_s * 3 > config.election_timeout_min_s:
        problem = (
            "must be at most a third of --election-timeout-min-s "
            f"({config.election_timeout_min_s:g})"
        )
        raise ConfigurationInvalid("--heartbeat-interval-s", problem)
    if config.checkpoint_journal_size > config.journal_size_max:
        problem = f"must be at most --journal-size-max ({show_bytes(config.journal_size_max)})"
        raise ConfigurationInvalid("--checkpoint-journal-size", problem)
    return config


def _check_kafka(config: ServeConfig, given: Iterable[str]) -> None:
    """Raise ConfigurationInvalid if the Kafka addresses contradict each other or other settings."""
    listen = config.kafka_listen
    advertise = config.kafka_advertise
    if not listen and advertise:
        raise ConfigurationInvalid("--kafka-advertise", "has no effect with --kafka-listen none")
    if not listen and "kafka_create_topics" in given:
        raise ConfigurationInvalid(
            "--kafka-create-topics", "has no effect with --kafka-listen none"
        )
    if not listen and config.kafka_spread_reads:
        raise ConfigurationInvalid("--kafka-spread-reads", "has no effect with --kafka-listen none")
    if advertise and len(advertise) != len(listen):
        problem = (
            f"needs one address for each of --kafka-listen, in the same order: {len(listen)}, not "
            f"{len(advertise)}"
        )
        raise ConfigurationInvalid("--kafka-advertise", problem)
    for each in advertise or ():
        if each.is_wildcard or not each.port:
            raise ConfigurationInvalid("--kafka-advertise", f"clients cannot connect to {each}")
    for each in listen:
        if each.port and listen.count(each) > 1:
            raise ConfigurationInvalid("--kafka-listen", f"lists {each} twice")
        if each.is_wildcard and not (advertise or config.advertise):
            problem = f"is required because clients cannot connect to --kafka-listen {each}"
            raise ConfigurationInvalid("--kafka-advertise", problem)


def _check_serf(config: ServeConfig, given: Iterable[str]) -> None:
    """Raise ConfigurationInvalid for Serf settings that have no effect, or expose its gossip."""
    own_agent = ["serf_listen", "serf_key_file", "serf_program"]
    is_serf = config.discovery.backend is Backend.SERF
    if not is_serf:
        meaningless = [*own_agent, "serf_join", "serf_rpc_auth_file"]
    elif config.discovery.host:
        # The agent is external.
        meaningless = own_agent
    else:
        meaningless = ["serf_rpc_auth_file"]
    for row in SETTINGS:
        if row.name in meaningless and row.name in given:
            raise ConfigurationInvalid(
                row.flag, f"has no effect with --discovery {config.discovery}"
            )
    listen = config.serf_listen
    is_open = is_serf and not listen.is_loopback and config.serf_key_file is None
    if is_open and not config.insecure:
        problem = (
            f"other machines can reach {listen}, and the gossip is not encrypted: give a "
            "--serf-key-file, or add --insecure if the network is trusted"
        )
        raise ConfigurationInvalid("--serf-listen", problem)
    is_own = is_serf and not config.discovery.host
    if is_own and config.tls_cert is not None and config.serf_key_file is None:
        problem = (
            "is required with --tls-cert, because certificates do not protect the connections "
            "between Serf agents: make a key with `serf keygen`, and use the same one on all nodes"
        )
        raise ConfigurationInvalid("--serf-key-file", problem)


def _check_beginning(config: ServeConfig, given: Iterable[str]) -> None:
    """Raise ConfigurationInvalid unless the settings give one clear way to find the cluster."""
    ways = [
        flag
        for flag, is_given in (
            ("--peers", config.peers is not None),
            ("--bootstrap", config.bootstrap),
            ("--join", config.join is not None),
        )
        if is_given
    ]
    if len(ways) > 1:
        problem = "exclude each other: give one of them"
        raise ConfigurationInvalid(" and ".join(ways), problem)
    is_found = config.discovery.backend.works_before_joining and not (
        config.peers or config.bootstrap
    )
    joins = config.join is not None or is_found
    if joins and "node_id" not in given:
        flag = "--join" if config.join is not None else f"--discovery {config.discovery}"
        problem = f"is required with {flag}: choose an id that no member has"
        raise ConfigurationInvalid("--node-id", problem)
    if config.discovery.backend is Backend.STATIC and config.peers is None:
        problem = "static needs --peers: give the nodes there, or use gossip"
        raise ConfigurationInvalid("--discovery", problem)
    if config.expect is not None and not joins:
        problem = (
            "needs --join: give the client addresses of the expected nodes, which may include "
            "this one"
        )
        raise ConfigurationInvalid("--expect", problem)
    if config.peers is not None and config.peer_advertise is not None:
        problem = "has no effect with --peers, which has the address of each node"
        raise ConfigurationInvalid("--peer-advertise", problem)
    is_nowhere = config.peer_listen.is_wildcard and config.peer_advertise is None
    if is_nowhere and (
        config.bootstrap or joins or (config.shard != CONTROLLER and not config.peers)
    ):
        problem = f"is required because nodes cannot connect to --peer-listen {config.peer_listen}"
        raise ConfigurationInvalid("--peer-advertise", problem)


def _check_shard(config: ServeConfig) -> None:
    """Raise ConfigurationInvalid unless exactly the data shards name shard 0."""
    shard = config.shard
    if shard != CONTROLLER and config.first_shard is None:
        problem = f"is required with --shard {shard}: give the peer addresses of shard 0"
        raise ConfigurationInvalid("--first-shard", problem)
    if shard == CONTROLLER and config.first_shard is not None:
        problem = (
            "is only for data shards, and this node belongs to shard 0: add --shard with the "
            "number of its shard, or leave the flag out"
        )
        raise ConfigurationInvalid("--first-shard", problem)
    own = [config.listen, config.peer_listen, config.peer_advertise]
    own += config.join or ()
    own += (config.peers or {}).values()
    for address in config.first_shard or ():
        if address in own:
            problem = (
                f"lists {address}, which another flag gives to shard {shard}: list the peer "
                f"addresses of shard 0 here, and only addresses of shard {shard} in --listen, "
                "--peer-listen, --peers and --join"
            )
            raise ConfigurationInvalid("--first-shard", problem)


def _check_acl(config: ServeConfig) -> None:
    """Raise ConfigurationInvalid if there are two sources of rules, or a model without a policy."""
    if config.acl_policy is not None and config.acl_replicated:
        problem = "exclude each other: leave one of them out"
        raise ConfigurationInvalid("--acl-policy and --acl-replicated", problem)
    if config.acl_model is not None and config.acl_policy is None:
        problem = "needs --acl-policy"
        raise ConfigurationInvalid("--acl-model", problem)


def _check_passwords(config: ServeConfig, given: Iterable[str]) -> None:
    """Raise ConfigurationInvalid for settings of logins that do not fit the certificates."""
    if config.insecure_passwords and config.tls_cert is not None:
        problem = (
            "is only for nodes without certificates: with --tls-cert, all connections are encrypted"
        )
        raise ConfigurationInvalid("--insecure-passwords", problem)
    if config.acl_administrators_password_file is not None:
        flag = "--acl-administrators-password-file"
        if not config.acl_administrators:
            raise ConfigurationInvalid(flag, "needs --acl-administrators")
        if config.tls_cert is None and not config.insecure_passwords:
            raise ConfigurationInvalid(flag, "needs --tls-cert or --insecure-passwords")
    if config.client_certificates != REQUIRED and config.leave_on_stop:
        problem = (
            "does not go with --client-certificates none: a node that leaves needs a certificate "
            "to identify itself to the leader"
        )
        raise ConfigurationInvalid("--leave-on-stop", problem)
    for name in (
        "client_certificates",
        "kafka_client_certificates",
        "console_client_certificates",
        "allow_anonymous",
    ):
        if name in given and config.tls_cert is None:
            problem = "has no effect without --tls-cert"
            raise ConfigurationInvalid(f"--{name.replace('_', '-')}", problem)


def _check_tokens(config: ServeConfig, given: Iterable[str]) -> None:
    """Raise ConfigurationInvalid for incomplete OIDC settings, or unencrypted tokens or keys."""
    if config.oidc_issuer is None:
        if named := [name for name in given if name.startswith("oidc_")]:
            raise ConfigurationInvalid(f"--{named[0].replace('_', '-')}", "needs --oidc-issuer")
        return
    if config.oidc_audience is None:
        problem = (
            "is required with --oidc-issuer: otherwise the tokens for every other service would "
            "work here"
        )
        raise ConfigurationInvalid("--oidc-audience", problem)
    if config.tls_cert is None and not config.insecure_passwords:
        raise ConfigurationInvalid("--oidc-issuer", "needs --tls-cert or --insecure-passwords")
    keys = config.oidc_keys
    if (keys is None or "://" in keys) and not is_safe_url(keys or config.oidc_issuer):
        problem = "must be a URL with https and without a password. http is only for loopback"
        raise ConfigurationInvalid("--oidc-keys" if keys else "--oidc-issuer", problem)
    if config.oidc_token_file is not None and keys is not None and "://" not in keys:
        raise ConfigurationInvalid("--oidc-token-file", "has no effect with a file in --oidc-keys")


def _check_tls(config: ServeConfig, given: Iterable[str]) -> None:
    """Raise ConfigurationInvalid if only a part of the TLS settings is there."""
    files = {
        "--tls-cert": config.tls_cert,
        "--tls-key": config.tls_key,
        "--tls-ca": config.tls_ca,
    }
    missing = [flag for flag, path in files.items() if path is None]
    named = [name for name in given if name.startswith("tls_")]
    if missing and named:
        problem = (
            f"is required with --{named[0].replace('_', '-')}: a node needs a certificate, its "
            "key, and trusted CAs"
        )
        raise ConfigurationInvalid(missing[0], problem)
    if named and config.insecure:
        problem = "is only for nodes without certificates: leave out either this flag or --tls-cert"
        raise ConfigurationInvalid("--insecure", problem)
    if config.http_open and not named:
        problem = "has no effect without --tls-cert: then HTTP is open to everybody"
        raise ConfigurationInvalid("--http-open", problem)
    if config.tls_peer_name == "any" and config.tls_peer_ca is None:
        problem = (
            "any would accept every client as a node: give --tls-peer-ca, a CA that signs "
            "only nodes"
        )
        raise ConfigurationInvalid("--tls-peer-name", problem)
