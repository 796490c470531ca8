"""What a node reports about itself, in the Status call and on its monitoring port."""

from collections.abc import Callable
from dataclasses import dataclass

from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import Clock
from distlog.errors import DistlogError
from distlog.node.config import ServeConfig
from distlog.node.console_port import console_skips_client_certificates
from distlog.node.limit_fills import limit_fills
from distlog.node.logs import LogMemory
from distlog.node.mirror_times import mirror_problems
from distlog.node.node import Node
from distlog.security.tls import Credentials
from distlog.server.common.gate import Gate
from distlog.server.grpc.admin.about import About

# The nodes of a cluster without shards may differ in other flags.  A difference in these lets a
# client do at one node what the others forbid.
RULE_FLAGS = ("--acl-policy", "--allow-anonymous")


class ProcessFacts:
    """The uptime, the disks and the last logged problems of a node's process."""

    def __init__(self, node: Node, clock: Clock, log: LogMemory) -> None:
        self.node = node
        self.clock = clock
        self.log = log
        self._began_at = clock.monotonic()

    def about(self) -> About:
        """Return the present facts."""
        node = self.node
        disk_free: int | None
        try:
            disk_free = node.disk_free_size()
            journal_free = node.journal_disk_free_size()
        except DistlogError:
            disk_free = None
            journal_free = None
        return About(
            uptime_s=round(self.clock.monotonic() - self._began_at, 3),
            disk_free=disk_free,
            reserve=node.reserve.held,
            reserve_max=node.reserve.size,
            journal_disk_free=journal_free,
            journal_reserve=node.journal_reserve.held if node.journal_reserve else 0,
            last_problems=self.log.last,
        )


@dataclass(frozen=True, slots=True)
class Vitals:
    """The figures that a node gives to all consoles and to `distlog doctor`."""

    config: ServeConfig
    node: Node
    gate: Gate
    clock: Clock
    # None: the node has no certificates.
    credentials: Credentials | None
    # Returns the size of the data directory's file system in bytes; 0 if it is unknown.
    disk_size: Callable[[], int]
    # Returns how many rows still deny, although they have vanished from the policy file.
    kept_denial_count: Callable[[], int] = lambda: 0

    def read(self) -> log_pb2.Vitals:
        """Return the present figures."""
        log = self.node.replicated_log
        kafka_addresses = log.peers.kafka_address_of(self.config.node_id).split(",")
        vitals = log_pb2.Vitals(
            time_ms=self.clock.wall_ms(),
            kafka_address=kafka_addresses[0],
            disk_size=self.disk_size(),
            records_read=log.reads.served.record_count,
            bytes_read=log.reads.served.size,
            object_store_problem=log.archiver.problem or log.reads.remote.problem,
            archive_loss=log.archiver.loss,
            cluster_copies=log.archiver.copies,
            mirror_problem=mirror_problems(log),
            console_lacks_certificates=console_skips_client_certificates(self.config)
            and self.gate.has_users,
            lacks_policy_file=self.gate.authorizer.lacks_file,
            kept_denial_count=self.kept_denial_count(),
        )
        if self.credentials is not None:
            own_s, authority_s = self.credentials.expires_at_s
            vitals.certificate_expires_ms = int(own_s * 1000)
            vitals.authority_expires_ms = int(authority_s * 1000)
            own_s, authority_s = self.credentials.warns_at_s
            vitals.certificate_warns_ms = int(own_s * 1000)
            vitals.authority_warns_ms = int(authority_s * 1000)
        tokens = self.gate.tokens
        if tokens is not None:
            vitals.oidc_settings = str(tokens.settings)
            vitals.oidc_key_count = tokens.keys.count
            vitals.oidc_problem = tokens.keys.problem
        for flag, text in self.node.shared_settings().items():
            if log.shards.is_sharded or flag in RULE_FLAGS:
                vitals.shared_settings[flag] = text
        replica = log.attached
        if replica is not None:
            state = replica.state_machine
            commits = log.proposals.durations
            vitals.records_written = state.appended_record_count
            vitals.bytes_written = state.appended_size
            vitals.commit_bounds_s.extend(commits.bounds)
            vitals.commit_counts.extend(commits.counts)
            vitals.commit_total_s = commits.total
            now_ms = log.clock.wall_ms()
            open_rows = state.transactions.open_rows()
            began_ms = min((row.began_ms for row in open_rows), default=now_ms)
            vitals.transaction_age_ms = max(0, now_ms - began_ms)
            if log.is_leader:
                vitals.limit_fills.update(limit_fills(state, now_ms))
        return vitals
