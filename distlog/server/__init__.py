"""The protocols that clients speak.  They reach the cluster through `ReplicatedLog`.

The gRPC calls that append and read need only its core, `CoreLog`.

common   shared by all protocols: permissions, deadlines and memory budgets
grpc     the gRPC services
kafka    Kafka's protocol
http     the monitoring port, the console and its API

Invariants
- A node never forwards a produce or consume request of a gRPC or Kafka client unasked.  A follower
  names the leader of the shard, and the leader can name a follower for reads
  (kafka/steps/follower_reads.py).  The client connects to that node, or a gRPC client asks for a
  relay (grpc/relaying).
- The HTTP API forwards its calls automatically
  (docs/decisions/node.md#the-http-api-is-a-gateway-to-grpc).  A follower also passes on the few
  commands for which Kafka's clients cannot be redirected (cluster/replica/delegation.py), such as
  the EndTxn of KafkaJS (docs/decisions/transactions.md#fence-the-late-requests-of-a-transaction).
- The server runs no Python code per record.  It checks blocks with NumPy, and checksums in C.  The
  exceptions are queues, topics with a key index, the keys of guarded compacted topics, loops that
  find the records of a Kafka batch or of a block for a Kafka reader (0.1 µs for each), short reads,
  calls that carry single records, the source of a move, and the HTTP API.  The cleaner and the
  schema libraries have processes of their own.
"""
