"""The rules for topics whose keys must stay in their partitions (cluster/keys/).

Invariant: every record with a key in an indexed topic is in that key's partition.  The leader
checks each append, and these rules exclude all other ways to a misplaced record.
"""

from distlog.base.config_names import KEY_INDEX
from distlog.base.levels import KEYS_LEVEL
from distlog.errors import DistlogError, InvalidRequest
from distlog.state.configs import (
    CONFIGS_SIZE_MAX,
    KEY_PARTITIONER,
    MURMUR2,
    REMOTE_STORAGE,
    TAKES_DEAD_LETTERS,
    UNDECIDED,
    TopicConfigs,
    configs_size,
)
from distlog.state.kinds.kind import level_too_low
from distlog.state.kinds.mirroring import is_distlog
from distlog.state.settings import SettingsChange, TopicSettings
from distlog.state.tables import State
from distlog.state.topics import Topic


def check_key_configs(state: State, configs: TopicConfigs) -> DistlogError | None:
    """Check the configs that a new or an existing topic is to have."""
    if not configs.has_key_index:
        return None
    if state.level < KEYS_LEVEL:
        return level_too_low("Key indexes")
    return key_index_conflict(configs)


def key_index_conflict(configs: TopicConfigs) -> InvalidRequest | None:
    """Return the refusal of a key index that another of these configs rules out."""
    if not configs.has_key_index:
        return None
    if configs.tiering is not None:
        problem = (
            f"does not go with {REMOTE_STORAGE}, because each start would download the topic: "
            "set one of them to false"
        )
    elif configs.get(TAKES_DEAD_LETTERS) == "true":
        problem = (
            f"does not go with {TAKES_DEAD_LETTERS}, because a dead letter goes to its job's "
            "partition: set one of them to false"
        )
    elif configs.mirror_source is not None and not is_distlog(configs.mirror_source):
        problem = "needs a source that is distlog, because a mirror checks no keys: leave it out"
    else:
        return None
    return InvalidRequest(KEY_INDEX, problem)


def check_key_change(state: State, topic: Topic, change: SettingsChange) -> DistlogError | None:
    """Check a change of an existing topic."""
    before = topic.settings.configs
    after = before.changed(change.configs)
    if after.key_partitioner == MURMUR2 and before.key_partitioner not in (UNDECIDED, MURMUR2):
        return InvalidRequest(KEY_PARTITIONER, "was given up meanwhile")
    if refused := check_key_configs(state, after):
        return refused
    if before.has_key_index or not after.has_key_index:
        return None
    if topic.partition_count > 1:
        obstacle = "several partitions, whose records may be misplaced"
    elif topic.topic_id in state.shards.tiered_ids or any(
        partition.archive for partition in topic.own_partitions
    ):
        obstacle = "records in the object store"
    else:
        return None
    problem = f"cannot be added to a topic with {obstacle}: create a topic with it, and copy them"
    return InvalidRequest(KEY_INDEX, problem)


def check_growth(configs: TopicConfigs) -> InvalidRequest | None:
    """Check that a topic with these configs may gain partitions."""
    if not configs.has_key_index:
        return None
    problem = (
        "a topic with a key index cannot grow, because its keys would lose their records: create "
        "a larger topic, and copy the records"
    )
    return InvalidRequest("partition_count", problem)


def first_settings(state: State, settings: TopicSettings, partition_count: int) -> TopicSettings:
    """Return the settings with which a topic begins: a compacted one awaits its partitioner."""
    configs = settings.configs
    if state.level < KEYS_LEVEL or settings.compaction is None or partition_count == 1:
        return settings
    if configs.has_key_index or configs.mirror_source or configs.get(KEY_PARTITIONER):
        return settings
    configs = configs.changed([(KEY_PARTITIONER, UNDECIDED)])
    fits = configs_size(configs.pairs) <= CONFIGS_SIZE_MAX
    return settings._replace(configs=configs) if fits else settings


def without_partitioner(settings: TopicSettings) -> TopicSettings:
    """Return the settings without what the topic knows about its partitioner."""
    return settings._replace(configs=settings.configs.changed([(KEY_PARTITIONER, None)]))
