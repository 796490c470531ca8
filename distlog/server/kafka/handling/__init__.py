"""The objects that a handler receives, and the state that outlives a request.

request         `Api` and `Request`
context         the state that all connections share
caller          the client of a connection
limits          every limit of the Kafka port
pacing          keeps large requests from holding up the node
fetch_sessions  remembers a consumer's partitions
share_sessions  remembers the partitions of a share group's member
throttling      keeps a connection within the quotas of its client
offset_waits    ends a hang of librdkafka in a transaction
patterns        compiles the regular expressions of clients
"""
