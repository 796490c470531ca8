"""Programs that measure distlog on this machine.  `make bench` runs all but `cuts` and `links`.

usual            the loads of Kafka's users, beside Kafka and an earlier release; writes the
                 headline of docs/operate/performance.md
speed            latency and throughput of distlog's own client, beside etcd and an earlier release;
                 writes a table of that page
operations       failover, membership changes, restarts and memory; writes a table of that page
cuts             the pauses of four clients while nodes are cut off, in network namespaces
links            writes on slow links and disks, beside etcd; writes a table of performance.md
celery_brokers   Celery on distlog, RabbitMQ and Redis; writes a table of docs/reference/celery.md
celery_faults    the tasks that Celery loses or repeats on distlog and Redis; also writes there
clients          the other ways in which one client writes and reads
many_clients     hundreds of producers or readers, and the commits of a consumer group
one_address      relayed calls beside direct ones, and the streams of generated clients; writes a
                 table of docs/change/measurements-scale.md
overhead         the cost of TLS, permissions, metrics, traces, a long history and many topics
storage          one log on one core, without a node
compaction       the disk size of a compacted topic; the speed and memory of the cleaner
pauses           how much each background job delays a steady producer
transactions     commits a second beside Kafka, and what filtering aborted records costs readers
quotas           how well a quota holds a client that floods the leader; writes a table of
                 docs/change/measurements.md
scaling          one topic on one to three shards; writes two tables and a plot of performance.md
mirror           the rate and memory of `distlog mirror`; writes a table of measurements-scale.md
schemas          lookups and writes with a full schema registry
frames           a scan into Polars beside confluent-kafka with json.loads, and an export's memory
scrape           how long a scrape blocks the event loop
request_growth   how the cost of each request grows with its size
record_path      the files and functions that one record passes
where_time_goes  each package's share of the processor time under load

Targets stand in the code beside their measurements, as `at_least` and `at_most` of a `Figure`.
A program prints whether it met them.
Most targets are ratios to a baseline from the same run, because absolute figures depend on the
machine and on its other users.
"""
