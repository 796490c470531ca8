"""The version of distlog."""

__version__ = "0.9.0"
