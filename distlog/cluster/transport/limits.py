"""The channels between peers, and the limits on a peer before and after its handshake."""

from dataclasses import dataclass
from enum import IntEnum

KIB = 1 << 10
MIB = 1 << 20

# The channel of the handshake.  Its frames never reach `PeerEvents`.
CONTROL = 0
# The largest frame of a relayed call.
CALL_SIZE_MAX = 16 * MIB
# The largest frame with pieces of gRPC calls (cluster/pipes.py).
PIPES_SIZE_MAX = 132 * KIB


class Channel(IntEnum):
    """The purpose of a frame.  Each channel has its own limits."""

    RAFT = 1
    GOSSIP = 2
    FILES = 3
    CALLS = 4
    PIPES = 5


@dataclass(frozen=True, slots=True)
class ChannelLimits:
    """Limits of one channel, in bytes."""

    # The largest payload of a frame, in both directions.  A larger frame closes the connection
    # before it is received.
    frame_size_max: int
    # The bytes that may wait for a peer, on all channels together, when a frame of this channel is
    # queued.  So channels with a lower limit give way to channels with a higher limit.  An empty
    # queue takes one frame of any legal size.
    queue_size_max: int


@dataclass(frozen=True, slots=True)
class PeerLimits:
    """Limits of a PeerNetwork: sizes in bytes, times in seconds."""

    # A Raft message has at least one entry, whatever the entry's size.
    # The largest entry is the output of a compaction.  Raft resends what a full queue refuses.
    raft: ChannelLimits = ChannelLimits(frame_size_max=49 * MIB, queue_size_max=49 * MIB)
    # A full queue drops gossip, because later messages carry the same news.
    gossip: ChannelLimits = ChannelLimits(frame_size_max=64 * KIB, queue_size_max=4 * MIB)
    # A copy waits while the queue is full.
    files: ChannelLimits = ChannelLimits(frame_size_max=4 * MIB, queue_size_max=8 * MIB)
    # A forwarded call that exceeds either limit fails with Overloaded.
    calls: ChannelLimits = ChannelLimits(frame_size_max=CALL_SIZE_MAX, queue_size_max=CALL_SIZE_MAX)
    # Pipes limit their own bytes under way, and cannot repeat a frame.  So they need room even if
    # the other channels have filled the queue.  At this limit, the sender closes the connection.
    pipes: ChannelLimits = ChannelLimits(frame_size_max=PIPES_SIZE_MAX, queue_size_max=64 * MIB)
    # The bytes that a connection may receive until both ends have accepted each other; afterwards,
    # the size of a control frame.  More bytes close the connection.
    handshake_size_max: int = 64 * KIB
    # The time from the open connection to the last Accepted, after which the node closes it.
    # If opening the connection takes as long, the next dial begins.
    handshake_deadline_s: float = 2.0
    # The limit on incoming connections that have not been identified.
    # A further connection closes the oldest.
    unidentified_count_max: int = 64
    # The least and the greatest delay between two dials of one peer, before a random change.
    redial_delay_min_s: float = 0.05
    redial_delay_max_s: float = 1.0
    # A connection without a received byte for this long is closed.
    # Both ends send something at least four times within this time.
    silence_max_s: float = 6.0
    # Connections that are still open this long after `stop` are aborted.
    # The whole stop takes at most twice as long.
    stop_deadline_s: float = 0.5

    def of_channel(self, channel: int) -> ChannelLimits:
        """Return the limits of one channel."""
        return {
            Channel.RAFT: self.raft,
            Channel.GOSSIP: self.gossip,
            Channel.FILES: self.files,
            Channel.CALLS: self.calls,
            Channel.PIPES: self.pipes,
        }[Channel(channel)]

    def payload_size_max(self) -> dict[int, int]:
        """Return the largest payload of each channel that a decoder accepts."""
        sizes: dict[int, int] = {int(c): self.of_channel(c).frame_size_max for c in Channel}
        sizes[CONTROL] = self.handshake_size_max
        return sizes
