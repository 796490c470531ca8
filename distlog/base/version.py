"""The version of distlog."""

__version__ = "0.4.0"
