"""The error for an input that `distlog produce` cannot turn into records."""

from distlog.errors import InvalidRequest


class InvalidInput(InvalidRequest):
    """`field` is a location, such as "line 7", and `problem` continues the sentence."""
