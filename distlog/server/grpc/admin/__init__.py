"""The service log.v1.Cluster: administration.

cluster_service       the calls for topics and members; lists the other handlers
  topic_descriptions  DescribeTopic and ListTopics
  topic_watches       WatchTopic
  access_calls        the calls for the policy and for users
  identity_call       WhoAmI
  quota_calls         the calls that set and show quotas
  transaction_calls   the calls that show and end Kafka's transactions
  mirror_call         AppendMirrored
  backup_call         Backup: streams the state of one point in time
  shard_calls         the calls that show and change shards
  move_calls          the calls that show and change moves
  node_facts          the facts about a node that its log does not know
    about             the facts about the process, for Status
"""
