"""The version of distlog."""

__version__ = "0.8.0"
