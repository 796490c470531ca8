"""Assembles a node from the other packages.

config          all settings: flags, variables and TOML keys
membership      how a node forms, joins, finds and leaves its cluster
node            builds a node from its `settings` and the interfaces of `base`
synced_mark     records how far the journal is synced
relay_routes    finds the connection on which a gRPC call is relayed
real            the real disk, clock and network for a node; the simulation has its own
monitoring      metrics, health and status
self_report     what a node reports about its process and its work
mirror_times    when the mirror topics were last caught up
security_setup  TLS, logins and authorization, as the settings say
serve           a node as a process, with `kafka_port`, `console_port`, `logs` and `allocator`
child           child processes, for `cleaner_process` and `schema_process`
embedded        `distlog.open`: a node inside a program

Invariants
- A node that a member has refused as an old copy takes part in no election.  It stores that refusal
  and stops, unless it runs with `--durability os`
  (docs/decisions/membership.md#other-nodes-detect-a-cloned-data-directory).
- Nodes share no state, so three can run in one test.  The adapter loads a private copy of
  pysyncobj's main module, and points its clock and random generator at the node that is about to
  call it.

These globals belong to the process: its pending DNS lookups and marked sockets (`base`), its open
clients (client/process/forks.py), the directories of `distlog.open`, the copies of stored errors
(client/process/stored_errors.py), the bridges of `celery` and the deadline of each thread's send,
and a few locks around libraries.
"""
