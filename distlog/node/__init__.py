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
"""
