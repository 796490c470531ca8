"""Programs that measure distlog on this machine, by subject.  `make bench` runs most of them.

stubs     plain gRPC calls, beside etcd
usual     the loads of Kafka's users, beside Kafka
client    the Python client
kafka     the mirror
queues    queues and Celery
storage   reads by key, slow disks, restarts and backups
nodes     failover, memory and quotas
shards    scaling and moves
cuts      a drill: the pauses of clients during network partitions, in network namespaces
profiles  where a node spends its time
harness   what the programs share

Each package's `__init__.py` lists its programs, and each program's docstring has its method.
With `--write`, a program rewrites its tables in docs/operate/performance.md.  Only drills and
profiles serve no table there.

Targets stand in the code beside their measurements, as `at_least` and `at_most` of a `Figure`.
A program prints whether it met them.
Most targets are ratios to a baseline from the same run, because absolute figures depend on the
machine and on its other users.
"""
