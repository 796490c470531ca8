"""The version of distlog."""

__version__ = "0.3.0"
