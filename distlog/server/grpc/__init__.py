"""The gRPC server of a node: the calls of clients, and the errors that they get.

    listen            binds the address, builds gRPC's servers, and stops them; connections warns when a server refuses new ones
    services          all services without an address: a program with an embedded node calls them directly
      calls           runs every call: finds its handler, turns errors into statuses, logs internal errors, ends streams at a stop
        gate          finds out who calls, and checks that against the policy; rpc_operations names the operation of each call
      log_service     the service log.v1.Log
        produce       Produce, ProduceStream and ProduceBatch
        consume       Consume, ConsumeStream and ConsumeBatch; unread limits the memory for clients that read slowly
      cluster_service the service log.v1.Cluster; access: its calls for the policy and for users
      group_service   the service log.v1.Groups
      health          grpc.health.v1, computed for each request; reflection lists the services for tools
      authorization   puts the policy, its source, the gate and the audit log together
    requests          the topic, the partition and the log that a request names
    deadlines         waits for the cluster with a time limit; the Kafka port uses them, too
    write_room        limits the memory for incoming writes of both protocols
    limits            every limit of this package

    request -> calls -> service -> ReplicatedLog.propose_append -> future -> response
                 ^                                                |
                 +------ DistlogError (api/status.py: code, ErrorInfo)

Invariants
- Every error that leaves has an ErrorInfo of domain "distlog".  An unknown error leaves as INTERNAL with an incident id, and the log has
  its traceback under that id.  A traceback never leaves.
- A stream calls `propose_append` in the order of its requests.  Between reading a request and proposing it, it waits only for room, and for
  the worker that checks compressed blocks.
- A tail holds at most one read in memory.  A slow reader delays only its own reads.
- A waiting tail is one future: it needs no timer, no polling and no processor time.
- gRPC cancels a call when its client left or its deadline passed.  Its proposal goes on, since it may be in an entry already.
- A call without a row in `rpc_operations` is not served.  The gate reads only the names of its topics and its group.

Deliberately absent: interceptors and registered methods (each takes time in every call), forwarding of writes to the leader, and gRPC
retries.
"""
