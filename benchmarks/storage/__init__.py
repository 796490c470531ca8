"""Programs that measure logs, disks and object stores.

keys             reads and conditional writes by key, beside NATS JetStream
many_partitions  restarts and a new node, on the slow disk of `slow_node`
journal_disk     large writes to slow disks, with and without `--journal-dir`
backup_rates     the rates of backup, verify and restore, with a bucket that takes time
"""
