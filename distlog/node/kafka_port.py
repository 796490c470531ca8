"""Opens the port for Kafka clients as the operator's settings say, and advertises its address.

If the default port is taken and the operator did not ask for one, the node runs without Kafka.
So commands that start several nodes on one machine need no Kafka addresses.
"""

import logging
from collections.abc import Callable
from dataclasses import replace

from distlog.base.runtime import Network, SystemClock, ThreadWorker
from distlog.base.tracing.spans import Tracer
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import AddressUnavailable
from distlog.node.config import Address, ServeConfig
from distlog.node.config.table import KAFKA_LISTEN_DEFAULT
from distlog.server.common.gate import Gate
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import Meters
from distlog.server.common.write_budget import WriteBudget
from distlog.server.kafka.handling.limits import KIB, MIB, KafkaLimits
from distlog.server.kafka.listen import KafkaListener

logger = logging.getLogger("distlog.kafka.port")


class KafkaPort:
    """The listener for Kafka clients, if the settings want one."""

    def __init__(
        self,
        config: ServeConfig,
        log: ReplicatedLog,
        gate: Gate,
        limits: ServerLimits,
        budget: WriteBudget,
        meters: Meters,
        random_bytes: Callable[[int], bytes],
        disk_free_size: Callable[[], int],
        tracer: Tracer,
    ) -> None:
        """Create the listener, without listening yet.

        Args:
            limits, budget, meters: Shared with the port for gRPC.
            random_bytes: Makes the ids of incidents.
            disk_free_size: Returns the free bytes on the disk of the data; raises DistlogError.
            tracer: Records requests.
        """
        self._config = config
        self._worker = ThreadWorker(f"{config.node_id}-kafka")
        self.listener = KafkaListener(
            log,
            node_id=config.node_id,
            gate=gate,
            clock=SystemClock(),
            worker=self._worker,
            random_bytes=random_bytes,
            creates_topics=config.kafka_create_topics,
            limits=replace(kafka_limits(limits), group_session_s=config.kafka_session_timeout_s),
            budget=budget,
            meters=meters,
            directory=config.data_dir,
            disk_free_size=disk_free_size,
            tracer=tracer,
        )

    async def start(self, network: Network) -> str:
        """Listen; return the advertised addresses, separated by commas; "" if there is none.

        Raises AddressUnavailable if the operator asked for an address that is not available.
        """
        listen = self._config.kafka_listen
        try:
            ports = [await self.listener.start(network, *each) for each in listen]
        except AddressUnavailable as error:
            if listen is not KAFKA_LISTEN_DEFAULT:
                raise
            logger.warning(
                "this node serves no Kafka clients because the port is taken: set --kafka-listen "
                "to another address, or to none address=%s problem=%s",
                listen[0],
                error.problem,
            )
            return ""
        return ",".join(str(advertised(self._config, *each)) for each in enumerate(ports))

    async def stop(self, timeout_s: float) -> None:
        """Answer the requests that have begun, and close all connections, within `timeout_s`."""
        await self.listener.stop(timeout_s)
        self._worker.close()


def advertised(config: ServeConfig, listener: int, port: int) -> Address:
    """Return the address at which Kafka clients reach a listener.

    Args:
        listener: The listener's position in --kafka-listen.
        port: The port at which it really listens.
    """
    if config.kafka_advertise is not None:
        return config.kafka_advertise[listener]
    listen = config.kafka_listen[listener]
    # The host that is advertised to gRPC clients is right for Kafka clients too, unless only this
    # machine can reach the port.
    if config.advertise is not None and not listen.is_loopback:
        return Address(config.advertise.host, port)
    return Address(listen.host, port)


def kafka_limits(limits: ServerLimits) -> KafkaLimits:
    """Return the limits that match those of the gRPC server."""
    usual = KafkaLimits()
    # The largest record of a gRPC client, in a Kafka batch.
    batch_size_max = max(usual.batch_size_max, limits.record_size_max + KIB)
    return KafkaLimits(
        batch_size_max=batch_size_max,
        topic_batch_size_max=limits.topic_record_size_max,
        batch_unpacked_size_max=max(usual.batch_unpacked_size_max, 2 * batch_size_max),
        request_size_max=max(usual.request_size_max, batch_size_max + MIB),
        connection_count_max=limits.connection_count_max,
    )
