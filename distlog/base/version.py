"""The version of distlog."""

__version__ = "0.10.0"
