"""What the benchmarks share.  Nothing here is a program.

program        the command line and the scratch directory
figures        measured figures, their targets, and tables of them
pages          writes tables and plots into the manual
cluster        real nodes on loopback, and the loads of `distlog bench`
releases       clusters of an earlier commit
peer_clusters  three nodes of etcd or of Kafka; `kafka_broker/` names Kafka's version
processes      CPU time and memory
cpu_quotas     equal shares of a core
relays         TCP relays that break connections
rest           waits until a load has left no work behind
"""
