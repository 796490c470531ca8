"""The parts that make several nodes one cluster.  A part imports only the parts listed above it.

transport       connections between nodes
discovery       how nodes find each other
raft            one voter: pysyncobj, and the rules around it
replica         drives the voter from the event loop
forwarding      carries calls from one member to another; pipes: the same for relayed gRPC calls
rounds          starts the rounds of background work
access          the policy, users and quotas
groups          coordinates consumer groups
transactions    coordinates Kafka's transactions
reads           reads of local and archived segments, and the status of a node
retention       trims old records
compaction      keeps the last record of each key
archive         moves old segments to an object store
backups         reads out the state of one point in time
writes          proposes appends and other commands; peers: the interface to the other nodes
preconditions   changes an object only if it has the version that its caller has seen
shards          joins several Raft groups into one cluster
moves           moves partitions between shards
admin           changes topics and members
queues          hands out the records of queues, and stores their outcomes
schemas         judges new schemas, and decodes records
replicated_log  assembles these parts, and calls them by one list; the entry point for the servers
snapshot        transfers state to a node that is far behind, and repairs damaged segments
"""
