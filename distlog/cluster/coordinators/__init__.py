"""Coordinators turn the requests of clients into commands, and run the timers that the state machine cannot have.

    group_coordinator        consumer groups, on the leader
      group_offsets          checks and reads their committed offsets
      group_commits          batches their offset commits
      group_progress         their offsets and lag
      group_lifetime         expires idle groups, and logs their deletion
    transaction_coordinator  Kafka's transactions, on the leader
    access                   the replicated access policy and users
    quotas                   the replicated quotas

Invariant: a coordinator changes replicated state only by proposing a command.
"""
