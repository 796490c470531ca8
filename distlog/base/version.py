"""The version of distlog."""

__version__ = "0.7.0"
