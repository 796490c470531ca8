"""The table: every setting of a node, once, with its kind, default, limits and help."""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from distlog.cluster.discovery.backend import Backend
from distlog.node.config.kinds import (
    ADDRESS,
    ADDRESS_OR_NONE,
    ADDRESSES,
    BYTES,
    DISCOVERY,
    FILE,
    GIB,
    KEPT_AGE,
    KEPT_SIZE,
    KIB,
    LISTENERS,
    LISTENERS_OR_NONE,
    LOG_LEVELS,
    MIB,
    NAMES,
    NODE,
    NUMBER,
    OBJECT_STORE,
    PATH,
    PEER_NAME_KIND,
    PEERS,
    PROGRAM,
    RACK,
    SECONDS,
    SHARDS,
    SWITCH,
    TEXT,
    URL,
    URL_OR_FILE,
    VOTER_COUNT_MAX,
    Address,
    DiscoveryChoice,
    LogLevels,
    ValueSyntax,
    one_of,
)
from distlog.state.ids import SHARD_COUNT_MAX

ENVIRONMENT_PREFIX = "DISTLOG_"
# Values of the settings for client certificates.
REQUIRED = "required"
OPTIONAL = "optional"
NONE = "none"
# The usual port of Kafka.  If this default port is taken, the node runs without Kafka.  To tell the
# default from the same address set by the user, compare `ServeConfig.kafka_listen` with `is`.
KAFKA_LISTEN_DEFAULT = (Address("127.0.0.1", 9092),)
# The console's default works in the same way.  A node with TLS does not use this default.
CONSOLE_LISTEN_DEFAULT = Address("127.0.0.1", 8405)


@dataclass(frozen=True, slots=True)
class Setting:
    """One row of the table.  `minimum` and `maximum` are inclusive."""

    name: str
    kind: ValueSyntax
    default: Any
    # A description of the default if it depends on other settings; the help shows this instead.
    derived: str
    help: str
    minimum: float | None
    maximum: float | None

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        return ENVIRONMENT_PREFIX + self.name.upper()

    @property
    def default_text(self) -> str:
        return self.derived or self.kind.show(self.default)

    def read(self, value: object) -> Any:
        """Convert `value` to the type of the setting.

        Raises ValueError, which names the accepted values.
        """
        parsed = self.kind.read(value)
        is_too_small = self.minimum is not None and parsed < self.minimum
        is_too_large = self.maximum is not None and parsed > self.maximum
        if is_too_small or is_too_large:
            raise ValueError(f"must be {self.limits_text()}")
        return parsed

    def limits_text(self) -> str:
        """Return the limits as text, or "" if there are none."""
        if self.minimum is None or self.maximum is None:
            return ""
        return f"from {self.kind.show(self.minimum)} to {self.kind.show(self.maximum)}"


def setting(
    kind: ValueSyntax,
    default: Any,
    help: str,
    *,
    derived: str = "",
    minimum: float | None = None,
    maximum: float | None = None,
) -> Any:
    """Declare a field of ServeConfig that is also a row of the table."""
    row = {"kind": kind, "derived": derived, "help": help, "minimum": minimum, "maximum": maximum}
    return dataclasses.field(default=default, metadata=row)


@dataclass(frozen=True, slots=True)
class ServeConfig:
    """The configuration of `distlog serve`.

    `load` returns a checked configuration; tests may construct one directly.
    """

    node_id: str = setting(
        NODE, "n1", "name of this node; required with --peers and --join", derived="n1"
    )
    data_dir: str = setting(
        PATH, "data/n1", "directory for all files of this node", derived="data/NODE_ID"
    )
    journal_dir: str | None = setting(
        PATH,
        None,
        "directory for the journal, on a second disk. `distlog move-journal` moves an existing "
        "journal there",
        derived="in --data-dir",
    )
    listen: Address = setting(  # noqa: RUF009 (its values are immutable)
        ADDRESS, Address("127.0.0.1", 8400), "address for clients; port 0 lets the system choose"
    )
    peer_listen: Address = setting(  # noqa: RUF009 (its values are immutable)
        ADDRESS,
        Address("127.0.0.1", 8401),
        "address for the other nodes",
        derived="the address of this node in --peers, or 127.0.0.1:8401",
    )
    http_listen: Address | None = setting(  # noqa: RUF009 (its values are immutable)
        ADDRESS_OR_NONE,
        Address("127.0.0.1", 8404),
        "address that serves /livez, /readyz, /metrics and /status by HTTP; none: no HTTP",
    )
    http_open: bool = setting(
        SWITCH,
        False,
        "with --tls-cert: serve all of /metrics and /status to everybody, whatever the ACL rules "
        "say; /livez and /readyz never need a certificate",
    )
    console_listen: Address | None = setting(  # noqa: RUF009 (its values are immutable)
        ADDRESS_OR_NONE,
        CONSOLE_LISTEN_DEFAULT,
        "address of the web console and the JSON API, which read and write records; none: no "
        "console. Without this flag, the node also starts if the port is taken",
        derived="127.0.0.1:8405, but none with --tls-cert",
    )
    console_hosts: tuple[str, ...] = setting(
        NAMES,
        (),
        "further host names of the console, and of a monitoring port on loopback, such as that "
        "of a proxy. IP addresses, localhost, and the names in --advertise and --tls-cert always "
        "work",
        derived="none",
    )
    console_read_only: bool = setting(
        SWITCH, False, "refuse every change at the console's port, whatever the ACL rules allow"
    )
    console_client_certificates: str | None = setting(
        one_of(REQUIRED, OPTIONAL),
        None,
        "with --tls-cert: whether browsers and scripts must show a certificate to the console. "
        "optional: a password is enough",
        derived="optional, with a warning if the other ports require certificates",
    )
    advertise: Address | None = setting(  # noqa: RUF009 (its values are immutable)
        ADDRESS, None, "address at which clients reach this node", derived="--listen"
    )
    kafka_listen: tuple[Address, ...] = setting(
        LISTENERS_OR_NONE,
        KAFKA_LISTEN_DEFAULT,
        "addresses for Kafka clients; none: no Kafka. Without this flag, the node also starts if "
        "the port is taken",
    )
    kafka_advertise: tuple[Address, ...] | None = setting(
        LISTENERS,
        None,
        "for each address of --kafka-listen, the address at which its clients reach this node",
        derived="--kafka-listen, with the host of --advertise if other machines can reach that",
    )
    kafka_create_topics: bool = setting(
        SWITCH, True, "create a topic when a Kafka client first asks for it"
    )
    rack: str = setting(
        RACK,
        "",
        "the rack or zone of this node. Kafka consumers with the same client.rack read from it, "
        "even if it is a follower",
        derived="none",
    )
    kafka_spread_reads: bool = setting(
        SWITCH,
        False,
        "serve a share of the Kafka consumers, even as a follower. A consumer whose rack has a "
        "node stays in that rack",
    )
    kafka_session_timeout_s: float = setting(
        SECONDS,
        45.0,
        "how long a Kafka consumer with group.protocol=consumer may be silent before its "
        "partitions move, unless its group sets consumer.session.timeout.ms",
        minimum=1,
        maximum=1800,
    )
    kafka_client_certificates: str = setting(
        one_of(REQUIRED, OPTIONAL),
        REQUIRED,
        "with --tls-cert: whether Kafka clients must show a certificate. optional: a client "
        "without one logs in with a password",
    )
    peers: Mapping[str, Address] | None = setting(
        PEERS,
        None,
        "the fixed set of nodes, including this one; the same on every node",
        derived="none: a cluster of one",
    )
    bootstrap: bool = setting(
        SWITCH,
        False,
        "start a cluster that has only this node; other nodes can join it. No effect once the "
        "node belongs to a cluster",
    )
    join: tuple[Address, ...] | None = setting(
        ADDRESSES,
        None,
        "client addresses of members of the cluster to join. The node never starts a cluster "
        "alone. A member uses these addresses only to find the others again after they have moved",
        derived="none",
    )
    peer_advertise: Address | None = setting(  # noqa: RUF009 (its values are immutable)
        ADDRESS,
        None,
        "address at which the other members reach this node; not with --peers",
        derived="--peer-listen",
    )
    expect: int | None = setting(
        NUMBER,
        None,
        "with --join: if there is no cluster to join, form one of this many nodes; later nodes "
        "join it. It is also the target number of voters. Use the same number on every node. No "
        "effect once the node belongs to a cluster",
        derived="none: join only",
        minimum=2,
        maximum=VOTER_COUNT_MAX,
    )
    shard: int = setting(
        NUMBER,
        0,
        "the shard of this node. The nodes of a data shard form a group of their own, which "
        "adds its capacity to the cluster of --first-shard",
        minimum=0,
        maximum=SHARD_COUNT_MAX - 1,
    )
    first_shard: tuple[Address, ...] | None = setting(
        ADDRESSES,
        None,
        "with --shard: peer addresses of nodes of shard 0",
        derived="none",
    )
    dead_after_s: float = setting(
        SECONDS,
        600.0,
        "how long a voter must have failed before a learner replaces it; the same on every node",
        minimum=1,
        maximum=30 * 86400,
    )
    leave_on_stop: bool = setting(
        SWITCH,
        False,
        "when the node stops, remove it from the cluster permanently; its data directory cannot be "
        "used again",
    )
    discovery: DiscoveryChoice = setting(  # noqa: RUF009 (its values are immutable)
        DISCOVERY,
        DiscoveryChoice(Backend.GOSSIP),
        "how nodes find each other. gossip: members tell each other over their connections. "
        "static: the nodes in --peers. dns: the nodes at the addresses of a DNS name; PORT is "
        "their port for clients. serf: the nodes that a Serf agent knows. If dns or serf finds a "
        "member, the node needs no --join",
        derived="static with --peers, otherwise gossip",
    )
    serf_listen: Address = setting(  # noqa: RUF009 (its values are immutable)
        ADDRESS,
        Address("127.0.0.1", 7946),
        "with --discovery serf: address at which this node's Serf agent listens for other "
        "agents; port 0 lets the system choose",
    )
    serf_join: tuple[Address, ...] | None = setting(
        ADDRESSES,
        None,
        "with Serf: addresses of other agents (their --serf-listen). The list may include this "
        "node's own agent, so every node can have the same list",
        derived="none",
    )
    serf_key_file: str | None = setting(
        FILE,
        None,
        "with --discovery serf: file with the key that encrypts the gossip of the agents: 32 "
        "bytes in base64, the same on every node. Only its owner may read the file",
        derived="none: no encryption",
    )
    serf_program: str = setting(
        PROGRAM, "serf", "with --discovery serf: path of the Serf program, or its name in PATH"
    )
    serf_rpc_auth_file: str | None = setting(
        FILE,
        None,
        "with --discovery serf://HOST:PORT: file with the rpc_auth of that agent. Only its owner "
        "may read the file",
        derived="none",
    )
    insecure: bool = setting(
        SWITCH,
        False,
        "listen beyond loopback without encryption and authentication; not with --tls-cert",
    )
    tls_cert: str | None = setting(
        FILE,
        None,
        "certificate of this node in PEM, followed by any intermediate certificates. With "
        "--tls-key and --tls-ca, all connections are encrypted and clients must show a "
        "certificate. The node reloads these files when they change",
        derived="none: no encryption",
    )
    tls_key: str | None = setting(
        FILE, None, "private key of --tls-cert in PEM; only this user may read it", derived="none"
    )
    tls_ca: str | None = setting(
        FILE,
        None,
        "CA certificates (PEM) that sign clients, and nodes unless there is a --tls-peer-ca",
        derived="none",
    )
    tls_peer_ca: str | None = setting(
        FILE,
        None,
        "CA certificates (PEM) that sign only nodes",
        derived="--tls-ca",
    )
    tls_peer_name: str = setting(
        PEER_NAME_KIND,
        "URI:distlog://node/{node}",
        "name that a node's certificate must have: URI:NAME, DNS:NAME, EMAIL:NAME, OU:NAME or "
        "CN:NAME, where {node} stands for the node's id. any: every name, which needs "
        "--tls-peer-ca",
    )
    client_certificates: str = setting(
        one_of(REQUIRED, NONE),
        REQUIRED,
        "with --tls-cert: whether clients must show a certificate. none: clients log in with a "
        "password. Kafka clients have their own setting",
    )
    allow_anonymous: bool = setting(
        SWITCH,
        False,
        "with --tls-cert and no ACL rules: let clients with neither a certificate nor a password "
        "do everything",
    )
    insecure_passwords: bool = setting(
        SWITCH,
        False,
        "accept passwords and tokens over unencrypted connections, where others can read them. "
        "Kafka clients that use SCRAM do not need this flag",
    )
    relay_calls: bool = setting(
        SWITCH,
        True,
        "relay gRPC calls to the member that a client specifies, and serve calls that other "
        "members relay. false: clients must reach this node directly, and reach no other through "
        "it",
    )
    oidc_issuer: str | None = setting(
        URL,
        None,
        "accept the tokens of this OIDC issuer at all ports; exactly as in their claim iss. The "
        "same on every node",
        derived="none: no tokens",
    )
    oidc_audience: str | None = setting(
        TEXT,
        None,
        "name of this cluster in the audience of tokens; required with --oidc-issuer",
        derived="none",
    )
    oidc_audience_claim: str = setting(
        TEXT,
        "aud",
        "claim that must have --oidc-audience, such as client_id or scope for tokens without aud",
    )
    oidc_keys: str | None = setting(
        URL_OR_FILE,
        None,
        "the issuer's public keys, as a JSON Web Key Set. The node follows their changes",
        derived="the URL in the issuer's discovery document",
    )
    oidc_ca: str | None = setting(
        FILE,
        None,
        "CA certificates (PEM) that sign the issuer's HTTPS certificate",
        derived="those of the system",
    )
    oidc_token_file: str | None = setting(
        FILE,
        None,
        "token with which the node fetches the keys, as Kubernetes requires; read for each fetch",
        derived="none: no sign-in at the issuer",
    )
    oidc_subject_claim: str = setting(TEXT, "sub", "claim that gives the principal oidc:NAME")
    oidc_groups_claim: str = setting(
        TEXT,
        "groups",
        "claim that gives the principals oidc-group:NAME. Dots lead into objects, as in "
        "realm_access.roles",
    )
    record_size_max: int = setting(
        BYTES, MIB, "largest record; the same on every node", minimum=1, maximum=32 * MIB
    )
    grpc_window_size: int = setting(
        BYTES,
        64 * KIB,
        "bytes that a gRPC client may send on a stream before the node reads them. A larger "
        "request takes an extra round trip. Each blocked stream can take this much memory",
        minimum=64 * KIB,
        maximum=64 * MIB,
    )
    election_timeout_min_s: float = setting(
        SECONDS,
        0.6,
        "shortest silence of the leader before a follower starts an election",
        minimum=0.05,
        maximum=60,
    )
    election_timeout_max_s: float = setting(
        SECONDS,
        1.2,
        "longest silence of the leader before a follower starts an election",
        minimum=0.1,
        maximum=120,
    )
    heartbeat_interval_s: float = setting(
        SECONDS, 0.15, "time between two heartbeats of the leader", minimum=0.005, maximum=10
    )
    journal_size_max: int = setting(
        BYTES,
        256 * MIB,
        "size of the journal kept for nodes that are behind. A node that needs more copies a "
        "checkpoint and segments",
        minimum=MIB,
        maximum=1024 * GIB,
    )
    checkpoint_interval_s: float = setting(
        SECONDS,
        60.0,
        "longest time between checkpoints while there are writes",
        minimum=0.1,
        maximum=86400,
    )
    checkpoint_journal_size: int = setting(
        BYTES,
        64 * MIB,
        "size of the journal written since the last checkpoint that triggers the next one",
        minimum=64 * KIB,
        maximum=1024 * GIB,
    )
    durability: str = setting(
        one_of("fsync", "os"),
        "fsync",
        "when this node acknowledges an entry. fsync: after syncing it to disk. os: after "
        "writing it, so that a kill loses nothing and a power cut up to a second",
    )
    disk_reserve_size: int | None = setting(
        BYTES,
        None,
        "disk space kept in reserve. When the disk is full, the node uses it to finish what it "
        "has accepted. It keeps a quarter more, for commits and other changes without records",
        derived="64 MiB, or what two of the largest records need",
        minimum=MIB,
        maximum=1024 * GIB,
    )
    default_partitions: int = setting(
        NUMBER,
        1,
        "partitions of a new topic, unless its creator gives a number; the same on every node",
        minimum=1,
        maximum=1000,
    )
    default_shards: str = setting(
        SHARDS,
        "0",
        "shards that store a new topic, unless its creator specifies some; the same on every node "
        "of shard 0",
    )
    default_retention_size: int = setting(
        KEPT_SIZE,
        0,
        "bytes that each partition of a new topic keeps, unless its creator gives a size; the "
        "same on every node",
    )
    default_retention_age: int = setting(
        KEPT_AGE,
        0,
        "how long a new topic keeps records, such as 7d, unless its creator gives an age; the "
        "same on every node",
    )
    retention_interval_s: float = setting(
        SECONDS,
        10.0,
        "time between two searches for records that retention or compaction can remove",
        minimum=0.1,
        maximum=86400,
    )
    compaction_rate_max: int = setting(
        BYTES,
        256 * MIB,
        "bytes per second that compaction writes while this node leads",
        minimum=64 * KIB,
        maximum=1024 * GIB,
    )
    key_index_size_max: int = setting(
        BYTES,
        GIB,
        "memory for key indexes, which take 8 bytes per record; above it, calls by key are refused",
        minimum=KIB,
        maximum=1024 * GIB,
    )
    object_store: str | None = setting(
        OBJECT_STORE,
        None,
        "where tiered topics keep old records: a directory that all nodes share, "
        "s3://BUCKET/PREFIX, az://CONTAINER/PREFIX?account=NAME or gs://BUCKET/PREFIX",
        derived="none",
    )
    object_store_sweep_interval_s: float = setting(
        SECONDS,
        3600.0,
        "time between two searches for lost objects and for objects to delete; "
        "an object stays at least this long after its records were removed",
        minimum=0.1,
        maximum=604800,
    )
    copy_rate_max: int = setting(
        BYTES,
        64 * MIB,
        "bytes per second that nodes which are behind may copy from this one; 0: no limit",
        minimum=0,
        maximum=1024 * GIB,
    )
    scrub_interval_s: float = setting(
        SECONDS,
        86400.0,
        "time between two checks of all segments for damage by the disk; 0: no checks",
        minimum=0,
        maximum=10 * 86400,
    )
    scrub_rate_max: int = setting(
        BYTES,
        8 * MIB,
        "bytes per second that these checks read",
        minimum=64 * KIB,
        maximum=1024 * GIB,
    )
    acl_policy: str | None = setting(
        FILE,
        None,
        "file with the ACL rules; the same on every node. The node reloads it "
        "when it changes, and at SIGHUP",
        derived="none: the ACL rules that `distlog acl` manages",
    )
    acl_model: str | None = setting(
        FILE,
        None,
        "Casbin model for --acl-policy",
        derived="none: principals, roles, topic patterns",
    )
    acl_replicated: bool = setting(
        SWITCH,
        False,
        "deny every request until this node has received the ACL rules of `distlog acl` from the "
        "leader",
        derived="true with --tls-cert and without --acl-policy, otherwise false",
    )
    acl_administrators: tuple[str, ...] = setting(
        NAMES,
        (),
        "principals that may do everything on this node, whatever the ACL rules say. Use it if you "
        "have locked yourself out",
        derived="none",
    )
    acl_administrators_password_file: str | None = setting(
        FILE,
        None,
        "file with a password with which the principals of --acl-administrators authenticate at "
        "this node, instead of their own",
        derived="none",
    )
    audit_log: str | None = setting(
        FILE,
        None,
        "file for denied and administrative calls, one line of JSON each",
        derived="audit.log in --data-dir",
    )
    audit_size_max: int = setting(
        BYTES,
        16 * MIB,
        "size at which the node starts the next audit file",
        minimum=64 * KIB,
        maximum=GIB,
    )
    audit_count_max: int = setting(
        NUMBER,
        8,
        "number of audit files to keep, including the current one",
        minimum=1,
        maximum=1000,
    )
    log_level: LogLevels = setting(  # noqa: RUF009 (its values are immutable)
        LOG_LEVELS,
        LogLevels(),
        "lowest severity to log: debug, info, warning or error. For single packages: "
        "info,distlog.peer=debug",
    )
    log_format: str = setting(
        one_of("auto", "text", "json"),
        "auto",
        "one line of text or JSON per event; auto: text on a terminal, JSON elsewhere",
    )
    print_next_step: bool = setting(
        SWITCH, True, "in a text log, suggest a first command when the node is ready"
    )


SETTINGS: tuple[Setting, ...] = tuple(
    Setting(name=field.name, default=field.default, **field.metadata)
    for field in dataclasses.fields(ServeConfig)
)
