"""Copies topics and groups from Kafka, or from another cluster, with the same offsets."""
