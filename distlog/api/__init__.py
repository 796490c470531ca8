"""The gRPC API: generated messages (`log.v1`), and errors as gRPC statuses (`status`).

    distlog.errors  <->  status  <->  google.rpc.Status in a gRPC trailer
                         log.v1.log_pb2, log_pb2_grpc    generated from log.proto by `make proto`

    bundles                    several blocks in one message
    large_field, record_size   large records in messages
    login                      passwords in the metadata of a call
    route                      the header that asks a node to relay a call
    wake_ups                   batches gRPC's wake-ups of an event loop

The server and the client share this package.  `server` executes calls, and `client` retries them.
"""
