"""The connections of gRPC clients.  This package knows no service.

core               the server: drives grpcio's core from the event loop
connections        warns when the server refuses new connections
certificate_watch  ends the connections whose certificate is no longer valid
"""
