"""The version of distlog."""

__version__ = "0.6.0"
