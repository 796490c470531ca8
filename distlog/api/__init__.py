"""The gRPC API: generated messages (`log.v1`), and errors as gRPC statuses (`status`).

    distlog.errors  <->  status  <->  google.rpc.Status in a gRPC trailer
                         log.v1.log_pb2, log_pb2_grpc      generated from proto/ by `make proto`; CI checks that it was

The server and the client import this package, and it imports only `errors` of distlog.  Deliberately absent: any behaviour.  `server`
carries out calls, and `client` repeats them.
"""
