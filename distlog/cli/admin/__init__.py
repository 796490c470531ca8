"""The commands that manage a running cluster, and `distlog certs`."""
