"""The gRPC server of a node: the calls of clients, and the errors that they get.

A part imports only the parts listed below it.

    listen      binds the address, builds the server, and stops it
    relaying/   runs a call at another node, if its header asks for that
    services    all services, without an address; an embedded node calls them directly
    admin/      the service log.v1.Cluster
    schemas/    the service log.v1.Schemas
    queues/     the service log.v1.Queues
    log/        the service log.v1.Log
    groups/     the service log.v1.Groups
    health      grpc.health.v1, computed for each request
    reflection  lists the services for tools
    transport/  the connections, on grpcio's core
    handling/   the steps that all calls share: admission, limits and errors

    request -> calls -> service -> Writes.propose_append -> future -> response
                 ^                                                |
                 +------ DistlogError (api/status.py: code, ErrorInfo)

Invariants
- Every error that a client gets has an ErrorInfo of domain "distlog".  An unknown error becomes
  INTERNAL with an incident id, and the log has its traceback under that id.  Clients never get a
  traceback.
- A stream calls `propose_append` in the order of its requests.  Between reading a request and
  proposing it, it waits only for memory, and for the worker that checks compressed blocks.
- A tail holds at most one read in memory.  A slow reader delays only its own reads.
- A waiting tail is one future, and polls nothing.  Only its heartbeats take CPU time.
- A call receives a message only when its handler reads.  A handler that has ended keeps none.
- The server cancels a call when its client has left or its deadline has passed.  The call's
  proposal goes on, since it may be in an entry already.
- A call without a row in `rpcs` is not served.  Of a request, the gate reads only the
  names of the topics and of the group.

Deliberately absent: `grpc.aio`'s server and interceptors (each takes time in every call), relaying
of calls that do not ask for it, and gRPC retries.
docs/decisions/speed.md#the-event-loop-drives-grpcios-core says why.
"""
