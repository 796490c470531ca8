"""The operations that clients can ask for, and the rights that each needs.

This is the only table of permissions.  Every gRPC call (`server/grpc/handling/rpcs.py`) and every
Kafka request (`server/kafka/apis/`) names one row, so a caller needs the same rights by either
protocol.  A node checks the rights before it looks at a topic or a group, so a refusal reveals
nothing about them.
"""

from enum import Enum

from distlog.security.policy import Action


class On(Enum):
    """The resource on which an operation needs an action."""

    CLUSTER = "the cluster"
    GROUP = "the group"
    TOPIC = "named topics"
    SOME_TOPIC = "at least one topic"
    ALL_TOPICS = "all topics"
    TRANSACTION = "the transactional id"
    # The resource of a subject may be a topic: see `schema_resource`.
    SCHEMA = "the schema subject"
    # The LISTED resources refuse no call: the response leaves out what the caller may not describe.
    LISTED_GROUP = "listed groups"
    LISTED_TOPIC = "listed topics"
    LISTED_TRANSACTION = "listed transactional ids"
    LISTED_SCHEMA = "listed schema subjects"


PRODUCE = Action.PRODUCE
CONSUME = Action.CONSUME
DESCRIBE = Action.DESCRIBE
CREATE = Action.CREATE
ADMINISTER = Action.ADMINISTER


# Makes an operation administrative, whatever rights it needs.
AUDITED = True


class Operation(Enum):
    """One row of the table: a title, and the action that the caller needs on each resource."""

    # Needs no rights: clients must find the leader and log in first, probes have no subject, and a
    # node that joins is not known yet.
    DISCOVER = ("find the cluster, log in", dict[On, Action]())

    WRITE_RECORDS = ("write records", {On.TOPIC: PRODUCE})
    OPEN_PRODUCER = ("get a producer id", {On.SOME_TOPIC: PRODUCE, On.LISTED_TOPIC: DESCRIBE})
    READ_RECORDS = ("read records", {On.TOPIC: CONSUME})
    DESCRIBE_TOPIC = ("describe a topic", {On.TOPIC: DESCRIBE})
    FIND_TOPICS = ("find topics", {On.TOPIC: DESCRIBE, On.LISTED_TOPIC: DESCRIBE})
    # DESCRIBE_CLUSTER shows all topics, so a caller with that right gets all of them here too.
    LIST_TOPICS = ("list topics", {On.SOME_TOPIC: DESCRIBE, On.LISTED_TOPIC: DESCRIBE})
    CREATE_TOPIC = ("create a topic", {On.TOPIC: CREATE})
    CHANGE_TOPIC = ("change or delete a topic", {On.TOPIC: ADMINISTER})

    SUBSCRIBE = ("get partitions from a group", {On.GROUP: CONSUME, On.TOPIC: CONSUME})
    # Kafka's members assign partitions themselves, in bytes that the node only passes on.
    BE_MEMBER = ("join or leave a group", {On.GROUP: CONSUME})
    COMMIT_OFFSETS = ("commit offsets", {On.GROUP: CONSUME, On.TOPIC: CONSUME})
    READ_OFFSETS = (
        "read committed offsets",
        {On.GROUP: DESCRIBE, On.TOPIC: DESCRIBE, On.LISTED_TOPIC: DESCRIBE},
    )
    CHANGE_OFFSETS = ("reset or delete offsets", {On.GROUP: ADMINISTER, On.TOPIC: DESCRIBE})
    LIST_GROUPS = ("list groups", {On.LISTED_GROUP: DESCRIBE, On.LISTED_TOPIC: DESCRIBE})
    DESCRIBE_GROUP = ("describe a group", {On.GROUP: DESCRIBE, On.LISTED_TOPIC: DESCRIBE})
    # Each step also needs READ_RECORDS for the dead letters, and WRITE_RECORDS for the jobs.
    REDRIVE = ("send dead letters back", {On.GROUP: ADMINISTER})
    DELETE_GROUP = ("delete a group", {On.GROUP: ADMINISTER})

    WORK = ("take and settle jobs of a queue", {On.GROUP: CONSUME, On.TOPIC: CONSUME})
    # The errors of jobs can hold their data.
    LIST_JOBS = ("list the jobs of a queue", {On.GROUP: CONSUME, On.LISTED_TOPIC: CONSUME})
    # A worker can finish jobs already, so its rights suffice.
    CHANGE_JOBS = ("retry or cancel jobs", {On.GROUP: CONSUME, On.TOPIC: CONSUME}, AUDITED)
    # The topic is that of the dead letters.  A mirror also names the topics of the jobs.
    CONFIGURE_QUEUE = ("configure or pause a queue", {On.GROUP: ADMINISTER, On.TOPIC: PRODUCE})

    USE_TRANSACTION = ("use a transactional id", {On.TRANSACTION: PRODUCE})
    ADD_TOPICS = ("add topics to a transaction", {On.TRANSACTION: PRODUCE, On.TOPIC: PRODUCE})
    ADD_GROUP = ("add a group to a transaction", {On.TRANSACTION: PRODUCE, On.GROUP: CONSUME})
    STAGE_OFFSETS = (
        "commit offsets in a transaction",
        {On.TRANSACTION: PRODUCE, On.GROUP: CONSUME, On.TOPIC: CONSUME},
    )
    LIST_TRANSACTIONS = (
        "list transactions",
        {On.LISTED_TRANSACTION: DESCRIBE, On.LISTED_TOPIC: DESCRIBE},
    )
    DESCRIBE_TRANSACTION = (
        "describe a transaction",
        {On.TRANSACTION: DESCRIBE, On.LISTED_TOPIC: DESCRIBE, On.LISTED_GROUP: DESCRIBE},
    )
    ABORT_TRANSACTION = ("abort any transaction", {On.CLUSTER: ADMINISTER})

    READ_SCHEMAS = ("read or test schemas", {On.SCHEMA: DESCRIBE})
    LIST_SCHEMAS = ("list schemas", {On.LISTED_SCHEMA: DESCRIBE})
    REGISTER_SCHEMA = ("register a schema", {On.SCHEMA: PRODUCE})
    CHANGE_SCHEMAS = ("delete or configure schemas", {On.SCHEMA: ADMINISTER})
    # All subjects share the ids.
    IMPORT_SCHEMA = ("import a schema with its id", {On.CLUSTER: ADMINISTER, On.SCHEMA: PRODUCE})

    DESCRIBE_CLUSTER = (
        "describe the nodes, the quotas, and the size of all topics",
        {On.CLUSTER: DESCRIBE},
    )
    CHANGE_MEMBERS = ("change the leader or the members", {On.CLUSTER: ADMINISTER})
    MOVE_PARTITIONS = ("move partitions, or drain a shard", {On.CLUSTER: ADMINISTER})
    CONFIGURE_CLUSTER = (
        "change quotas, the lifetime of offsets, or the defaults of schemas",
        {On.CLUSTER: ADMINISTER},
    )
    MANAGE_ACCESS = ("read or change ACL rules and users", {On.CLUSTER: ADMINISTER})
    BACK_UP = ("take a backup", {On.CLUSTER: ADMINISTER, On.ALL_TOPICS: CONSUME})

    def __init__(self, title: str, rights: dict[On, Action], is_audited: bool = False) -> None:
        self.title = title
        self.rights = rights
        self.needs_permission = bool(rights)
        # The node catches up with the leader before it checks an administrative operation, and the
        # audit log records the operation.
        self.is_administrative = is_audited or bool({ADMINISTER, CREATE} & set(rights.values()))
        # Computed once, because every write of records needs it.
        self.topic_action = rights.get(On.TOPIC) or rights.get(On.ALL_TOPICS)
