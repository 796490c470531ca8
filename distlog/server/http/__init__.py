"""The HTTP listener.  `node/monitoring` supplies its routes."""
