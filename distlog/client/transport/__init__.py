"""Connections to the nodes: finding the leader, streams, and retries."""
