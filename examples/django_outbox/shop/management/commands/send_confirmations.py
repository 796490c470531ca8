"""Runs the jobs of the topic `confirmations`.  Several may run at a time."""

import signal
from typing import Any

from django.core.management.base import BaseCommand
from django.db import close_old_connections

from distlog import Job, SyncClient
from shop.jobs import confirm


def run(job: Job) -> None:
    close_old_connections()  # as Django does for each request
    confirm(job)


class Command(BaseCommand):
    def add_arguments(self, parser: Any) -> None:
        parser.add_argument("--until-empty", action="store_true")

    def handle(self, until_empty: bool, **options: Any) -> None:
        with (
            SyncClient() as log,
            log.queue("confirmations", group="confirmers", until_empty=until_empty) as jobs,
        ):
            signal.signal(signal.SIGTERM, lambda *_: jobs.stop())
            jobs.run(run)
