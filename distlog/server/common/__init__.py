"""Code that the servers for gRPC and for Kafka's protocol share.  It imports neither server.

gate                  checks each call against the policy, and writes the audit log
authorization         connects the policy, its source, the gate and the audit log
access                changes the policy for a caller
queue_rights          checks the topics that a change of a queue concerns
default_dead_letters  gives a queue a dead-letter topic, with the rights of its worker
deadlines             waits for the cluster with a time limit
write_budget          limits the memory for incoming writes
backlog_turns         shares the node among the consumers that are behind
limits                the limits of the gRPC server, some of which Kafka's port shares
quotas                meters clients, and tells how long each must wait
topic_configs         the settings of a topic, by Kafka's names
findings              finds what is wrong with a cluster, for the console and `distlog doctor`

Invariant: every queue has a limit.  Writers and readers of both protocols wait for their memory
budgets, where other queues refuse.  Kafka's Produce also waits for room among the proposals,
because its clients would retry a refused batch after later ones.
"""
