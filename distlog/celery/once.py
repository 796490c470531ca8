"""Warnings that a process logs only once, although it meets their cause again and again."""

import logging
from functools import lru_cache

logger = logging.getLogger("distlog.client.celery")


@lru_cache(maxsize=10_000)
def warn_once(text: str, *fields: str) -> None:
    logger.warning(text, *fields)
