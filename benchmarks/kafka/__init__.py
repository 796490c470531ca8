"""Programs that measure the features for Kafka's users.

mirror  the rate and memory of `distlog mirror`
"""
