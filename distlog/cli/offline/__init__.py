"""The commands that work on the data directory of a stopped node."""
