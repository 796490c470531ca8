"""Coordinates Kafka's transactions on the leader.

    transaction_coordinator  turns requests into commands, and aborts expired transactions

Invariant: the coordinator changes replicated state only by proposing a command.
"""
