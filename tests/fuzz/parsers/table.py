"""The table of all fuzzed parsers."""

from functools import lru_cache
from pathlib import Path
from typing import Any

from tests.fuzz.parsers.archive import archive_parsers
from tests.fuzz.parsers.backups import backup_parsers
from tests.fuzz.parsers.celery_records import celery_parsers
from tests.fuzz.parsers.console import console_parsers
from tests.fuzz.parsers.files import file_parsers
from tests.fuzz.parsers.frames import frame_parsers
from tests.fuzz.parsers.input_files import input_file_parsers
from tests.fuzz.parsers.kafka import kafka_parsers
from tests.fuzz.parsers.links import link_parsers
from tests.fuzz.parsers.metadata_records import metadata_parsers
from tests.fuzz.parsers.moves import move_parsers
from tests.fuzz.parsers.network import client_parsers, finding_parsers, peer_parsers
from tests.fuzz.parsers.parser import Parser
from tests.fuzz.parsers.pipes import pipe_parsers
from tests.fuzz.parsers.record_batches import record_batch_parsers
from tests.fuzz.parsers.runs import run_parsers
from tests.fuzz.parsers.schemas import schema_parsers
from tests.fuzz.parsers.security import security_parsers
from tests.fuzz.parsers.texts import argument_parsers, setting_parsers
from tests.fuzz.parsers.tokens import token_parsers


@lru_cache(maxsize=1)
def parsers(directory: Path) -> dict[str, Parser[Any]]:
    return {
        parser.name: parser
        for parser in (
            *peer_parsers(),
            *link_parsers(),
            *pipe_parsers(),
            *client_parsers(),
            *record_batch_parsers(),
            *run_parsers(),
            *kafka_parsers(),
            *console_parsers(),
            *finding_parsers(),
            *file_parsers(),
            *move_parsers(),
            *archive_parsers(),
            *metadata_parsers(),
            *backup_parsers(),
            *input_file_parsers(),
            *setting_parsers(directory),
            *argument_parsers(),
            *security_parsers(directory),
            *celery_parsers(),
            *token_parsers(),
            *schema_parsers(),
            *frame_parsers(),
        )
    }
