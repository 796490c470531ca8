"""The default name of a dead-letter topic, on which workers, nodes and denials must agree."""

# Unasked, workers copy the failed jobs of TOPIC to a topic with this ending.
DEAD_ENDING = ".dead"
