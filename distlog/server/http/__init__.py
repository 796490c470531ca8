"""HTTP, by uvicorn and Starlette: the monitoring port, and the console's page and JSON API.

    listener -> monitoring               /livez, /readyz, /metrics, /status
    listener -> console -> page/         files, the same for everybody
                   +-> registry/ -> gateway      Confluent's API of the schema registry
                   +-> sessions (who calls) -> routing -> routes/
                                                  |
                                               openapi

    routes/ -> gateway -> the gRPC services, here or at the leader
       +-----> merge -> scan (filters, decoding) -> the logs of this node, or shard_reads
       +-----> encoding -> the schemas of this node

The API is a gateway.  A route that has a gRPC call makes that call for its caller, so both
protocols have the same checks, permissions and audit log.  The other routes ask the gate
themselves, with a row of the same table of operations.

`schemas.py` declares every request and response once.  `routing` validates by these declarations,
`validation` writes the texts of refusals, and `openapi` generates the API's description.

A follower never redirects, because a browser may be able to reach only one node.  The follower
forwards the call to the leader over their peer connection.  Only the nodes of shard 0 serve the
console.  They reach the partitions of a data shard through its leader.
"""
