"""Compiles the regular expressions that clients send.  RE2 matches in linear time and bounded memory, and Kafka specifies its syntax."""

from __future__ import annotations

from typing import Any

import re2

from distlog.server.kafka.error_codes import Code, TopicRefused
from distlog.state.groups.limits import SESSIONS


def compiled(pattern: str) -> Any:
    """Return a program that matches bytes.  Raises TopicRefused if the expression is invalid or too large."""
    options = re2.Options()
    options.max_mem = SESSIONS.pattern_memory_size_max
    options.never_capture, options.log_errors = True, False
    data, problem = pattern.encode(), "it is too large"
    if len(data) <= SESSIONS.pattern_size_max:
        try:
            program = re2.compile(data, options)
        except re2.error as error:
            problem = error.args[0].decode(errors="replace")
        else:
            if program.programsize <= SESSIONS.pattern_instruction_count_max:
                return program
    text = f"cannot use the regular expression (RE2 syntax): {problem}"
    raise TopicRefused(Code.INVALID_REGULAR_EXPRESSION, text)
