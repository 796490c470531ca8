"""Assembles a node from the other packages.

config       all settings: flags, variables and TOML keys
membership   how a node forms, joins, finds and leaves its cluster
node         builds a node from its `settings` and the interfaces of `base`; the simulation uses it too
real         a node with the real disk, clock and network
monitoring   metrics, health and status
serve        a node as a process: its ports (kafka_port), signals, log output (logs) and memory (allocator)
embedded     `distlog.open`: a node inside a program
"""
