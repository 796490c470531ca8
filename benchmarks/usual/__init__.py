"""The loads of Kafka's users, beside Kafka and an earlier release: `python -m benchmarks.usual`.

It writes the headline of docs/operate/performance.md.

systems  the clusters
loads    the loads and their checks
clients  the clients, with UsualProducer.java
report   the rows, targets and tables
"""
