"""Reads what this node has applied.  Nothing here proposes a command.

topic_reads    the entry point: records, and descriptions of topics
tails          readers that wait at the end of a log
remote_reads   reads archived segments; store_workers: runs the object store's calls
range_cache    holds the downloaded bytes; download_lane: limits the running downloads
read_rates     measures the speed of readers, for reading ahead
searches       finds a time in a whole partition
spills         finds the aborted ranges for a read
served_reads   counts the reads of clients
read_replicas  the followers to which the leader may send Kafka's consumers
status         the status and readiness of a node
"""
