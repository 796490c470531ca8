"""Programs that measure the Python client.

ordinary       ordinary programs, beside confluent-kafka and aiokafka; `ordinary_clients` has the
               loops
compression    the bytes that each codec saves, and its cost in the client
shared_client  a drill: 16 threads share a client under failovers, and each record is stored once
"""
