"""Values for every setting of a topic in Kafka 3.9 and 4.4.

The values are the ends of the setting's range, their neighbours, and odd spellings.
"""

INT_MAX = (1 << 31) - 1
LONG_MAX = (1 << 63) - 1


def around(lowest: int, highest: int = LONG_MAX) -> list[str]:
    return [str(each) for each in (lowest - 1, lowest, highest, highest + 1)]


SWITCHES = ["false", "TRUE", "1"]
REPLICAS = ["", "*", "0:1, 1:1", "0:1,*", "x"]
VALUES = {
    "cleanup.policy": [
        *("delete", "compact", "compact,delete", " delete , compact "),
        *("", "compact,compact", "compact,", "Compact", "[compact]"),
    ],
    "compression.gzip.level": [*around(1, 9), "-1"],
    "compression.lz4.level": around(1, 17),
    "compression.type": [
        "producer",
        "uncompressed",
        "gzip",
        "snappy",
        "lz4",
        "zstd",
        "none",
        "LZ4",
    ],
    "compression.zstd.level": around(-131072, 22),
    "delete.retention.ms": [*around(0), " +07 ", "1.0", "1_0", ""],
    "errors.deadletterqueue.group.enable": SWITCHES,
    "file.delete.delay.ms": around(0),
    "flush.messages": around(1),
    "flush.ms": around(0),
    "follower.replication.throttled.replicas": REPLICAS,
    "index.interval.bytes": around(0, INT_MAX),
    "leader.replication.throttled.replicas": REPLICAS,
    "local.retention.bytes": around(-2),
    "local.retention.ms": around(-2),
    "max.compaction.lag.ms": around(1),
    "max.decompressed.message.bytes": around(1, INT_MAX - 8),
    "max.message.bytes": [*around(0, INT_MAX), "10485760"],
    "message.downconversion.enable": ["false"],
    "message.format.version": ["3.0-IV1", "x"],
    "message.timestamp.after.max.ms": around(0),
    "message.timestamp.before.max.ms": around(0),
    "message.timestamp.difference.max.ms": ["-1", "0"],
    "message.timestamp.type": ["CreateTime", "LogAppendTime", "createtime"],
    "min.cleanable.dirty.ratio": ["-0.1", "0", ".01", "5e-1", "1", "1.1", "x"],
    "min.compaction.lag.ms": around(0),
    "min.insync.replicas": ["0", "1", "2"],
    "preallocate": SWITCHES,
    "remote.copy.lag.bytes": around(-1),
    "remote.copy.lag.ms": around(-1),
    "remote.log.copy.disable": SWITCHES,
    "remote.log.delete.on.disable": SWITCHES,
    "remote.storage.enable": SWITCHES,
    "retention.bytes": [*around(-LONG_MAX - 1), "-1", "0"],
    "retention.ms": [*around(-1), "0"],
    "segment.bytes": [*around(14, INT_MAX), "1048576"],
    "segment.index.bytes": around(4, INT_MAX),
    "segment.jitter.ms": around(0),
    "segment.ms": around(1),
    "unclean.leader.election.enable": SWITCHES,
}
