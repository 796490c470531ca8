"""The leader's rules for Kafka's idempotent and transactional producers.

    producer_checks  refuses the batches that the producers' windows must not take
    refused_batches  gives a batch the error of the refused batch before it

`state/kafka_producers.py` has the replicated windows.  This package has only what a leader knows.
"""
