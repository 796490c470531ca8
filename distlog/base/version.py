"""The version of distlog."""

__version__ = "0.11.0"
