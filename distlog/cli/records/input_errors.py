"""The error for an input that `distlog produce` cannot turn into records."""

from __future__ import annotations

from distlog.errors import InvalidRequest


class InvalidInput(InvalidRequest):
    """`field` is a place, such as "line 7" or "the input", and `problem` continues the sentence."""
