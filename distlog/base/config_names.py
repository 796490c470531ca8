"""The names of topic settings that both the nodes and the client or the commands use."""

COMPACTION_LAG_MAX = "max.compaction.lag.ms"
KEY_INDEX = "distlog.key.index.enable"
