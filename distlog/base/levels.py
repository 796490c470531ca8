"""The cluster levels, each under the names of the features that came with it.

The cluster's level determines the parts of the replicated format that members may write.  The
highest level that a node supports also tells its peers and clients which calls the node knows.
docs/change/formats.md lists the bytes of each level, and cluster/replica/cluster_level.py raises
the level.  No other file has the number of a level, and a released number never changes.
"""

# --- 0.1.0 ----------------------------------------------------------------------------------------

FIRST_LEVEL = 1

# --- 0.2.0 ----------------------------------------------------------------------------------------

# Topics have several partitions.
PARTITIONS_LEVEL = 2
# Blocks hold Kafka's record batches, and there are Kafka producers.
KAFKA_LEVEL = 2
# The names of subjects and roles may contain spaces.
NAMES_WITH_BLANKS_LEVEL = 2

# Users have passwords.
USERS_LEVEL = 3
# There are consumer groups.
GROUPS_LEVEL = 3
# The policy has rules for consumer groups, for the cluster alone, and to create topics.
GROUP_RULES_LEVEL = 3
# Nodes check the expected offset of an append.
CONDITIONS_LEVEL = 3
# Topics have their own record limits, and their segment limits can change.
TOPIC_SETTINGS_LEVEL = 3

# --- 0.3.0 ----------------------------------------------------------------------------------------

# Committed offsets have a replicated lifetime, and a full table of consumer groups evicts idle
# groups.
GROUP_LIFETIME_LEVEL = 4
# Groups may have group.protocol=consumer.
MEMBER_EPOCHS_LEVEL = 4
# Committed offsets may be negative.
NEGATIVE_OFFSETS_LEVEL = 4
# Deleting a topic keeps the last sequence numbers of its Kafka producers, for a new topic of the
# same name.
ORPHANS_LEVEL = 4
# There are Kafka's transactions and rules for their ids, atomic commands, and forward-only commits.
TRANSACTIONS_LEVEL = 4
# Topics have configs, such as those of compaction.
TOPIC_CONFIGS_LEVEL = 4
# Nodes give each topic its own UUID, instead of the zero UUID.
TOPIC_IDS_LEVEL = 4
# Nodes run the calls that other nodes forward.  An older node would close the connection.
FORWARDING_LEVEL = 4
# A leader reports match indexes.  Followers send it every variant of the commands that can be
# delegated.
DELEGATED_LEVEL = 4

# --- 0.4.0 ----------------------------------------------------------------------------------------

# Kafka's transactions list their partitions and groups, and can each have their own epoch
# (transaction.version=2).
PARTICIPANTS_LEVEL = 5
# Followers may delegate the end of a transaction to the leader.
DELEGATED_ENDS_LEVEL = 5
# An atomic command may hold the appends of a Kafka producer.
ATOMIC_KAFKA_LEVEL = 5
# A trim that reaches into the active segment seals that segment.
SEALING_LEVEL = 5
# Compaction may write a block of more than 31 MiB.
LARGE_OUTPUT_LEVEL = 5
# Topics may have message.timestamp.type=LogAppendTime.
APPEND_TIMES_LEVEL = 5
# SCRAM salts may have fewer than 8 bytes.
SHORT_SALTS_LEVEL = 5
# There are queues and share groups.
QUEUES_LEVEL = 5
# There are quotas.
QUOTAS_LEVEL = 5
# There are schemas, and rules for them.
SCHEMAS_LEVEL = 5
# Nodes check the login of a forwarded HTTP call, and add partitions in ConfigureTopic.
LEADER_CHECKS_LEVEL = 5

# --- 0.5.0 ----------------------------------------------------------------------------------------

# A cluster may have data shards.
SHARDS_LEVEL = 6
# A queue folds the delayed jobs beyond its limit.
FOLDING_LEVEL = 6
# Topics may trim finished records.
FINISHED_TRIMS_LEVEL = 6
# Topics store a replication factor.
REPLICATION_FACTORS_LEVEL = 6
# Consumer groups have settings.
GROUP_SETTINGS_LEVEL = 6
# The policy has rules for DescribeConfigs and IdempotentWrite.
INERT_RULES_LEVEL = 6

# --- 0.6.0 ----------------------------------------------------------------------------------------

# Shards can be fenced.  A cluster with data shards rises to this level as soon as all its nodes
# support it.
FENCING_LEVEL = 7
# Partitions move between shards, and so a partition's log may have an id of its own.
MOVES_LEVEL = 7
# Shards store the offsets at which leader epochs began.
EPOCH_OFFSETS_LEVEL = 7
# Data shards keep the schemas.
SHARD_SCHEMAS_LEVEL = 7
# Admitting a producer again in its epoch counts as a use of its id.
KEEP_ALIVE_LEVEL = 7

# --- 0.7.0 ----------------------------------------------------------------------------------------

# There are mirror topics.
MIRRORS_LEVEL = 8
# The operator may set how long the cutover of a move waits.
LONG_WAITS_LEVEL = 8
# Deleting a topic removes it from a move, and does not cancel the move.
SHRINKING_MOVES_LEVEL = 8
# The idle windows of Kafka producers stay while their table has room.
DORMANT_WINDOWS_LEVEL = 8

# --- 0.8.0 ----------------------------------------------------------------------------------------

# The mirror of another distlog stores the time of its promotion, from which its retention counts.
PROMOTION_TIMES_LEVEL = 9
# A follower awaits a commit that the leader holds back, before it answers from its own state.
AWAITED_COMMITS_LEVEL = 9
# Queues may be ordered.  An older leader would ignore that setting.
ORDERED_QUEUES_LEVEL = 9

# --- This version ---------------------------------------------------------------------------------

# Queues may be paused.  An older leader would ignore that setting.
PAUSED_QUEUES_LEVEL = 10

HIGHEST_LEVEL = 10
