"""The steps that all gRPC calls share, whatever their service.

calls          runs every call: finds its handler, turns errors into statuses, logs internal
               errors, and ends streams when the node stops
rpcs           one row for each call: its permissions, its scope and its limits
context        the `Call` that each handler gets
admission      admits a call by its row
  login        identifies the caller for the gate
  permissions  checks the resources that a request names
intake         decides when a call may receive its requests
  untrusted    makes callers without a permission read in turns
shard_routes   refuses the calls of other shards, and of clients that know no shards
throttling     makes calls and streams wait for their quotas
traced         the spans of calls
requests       parses a request, and finds the topic and the partition that it names
stream_budget  limits the memory for writes
read_budget    limits the memory for clients that read slowly
"""
