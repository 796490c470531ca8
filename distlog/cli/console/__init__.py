"""What all commands share: flags, the connection to a cluster, signals, and output for people."""
