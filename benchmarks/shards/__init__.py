"""Programs that measure clusters of several shards.

scaling  one topic on one to three shards; writes two tables and a plot of the manual.
         `scaling_cluster` and `scaling_loads` have its cluster and its loads
moves    a topic moves between two shards, while clients write
"""
