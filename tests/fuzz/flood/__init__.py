"""Floods a simulated cluster with valid requests of every API, at and near their limits.

The requests come from many connections at once.

    draw.py             draws the names, numbers and texts of one request
    kafka_requests.py   a generator for each request of Kafka's protocol
    grpc_requests.py    a generator for each gRPC call
    cluster.py          simulated nodes with both ports, users, rules and metrics; their clients
    test_flood.py       the floods, and what must hold after them

A request is valid if the protocol can express it and it is within the limits of the port.
The node may refuse it, but must answer.
`benchmarks/profiles/request_growth.py` uses the same generators.
"""
