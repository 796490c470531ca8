"""Runs the commands of examples/django_outbox, on SQLite or on another database."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from distlog import SyncClient
from tests.support.sessions import EXAMPLES, environment

MANAGE = EXAMPLES / "django_outbox" / "manage.py"
IMPORTS = "from django.db import transaction\nfrom shop.models import *\n"
# How long `bills` waits for the consumer, in steps of 0.1 s.
POLL_COUNT_MAX = 3000


class Shop(ExitStack):
    """A migrated shop, whose processes are killed at the end of its `with` block."""

    def __init__(self, address: str, directory: Path, **variables: str) -> None:
        super().__init__()
        self._directory = directory
        self._variables = environment(address) | variables
        assert self.start("migrate", "-v", "0").wait() == 0

    def start(self, *arguments: str) -> Any:
        process = subprocess.Popen(
            [sys.executable, MANAGE, *arguments],
            cwd=self._directory,
            env=self._variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def start_shell(self, program: str) -> Any:
        return self.start("shell", "-v", "0", "-c", IMPORTS + program)

    def shell(self, program: str) -> str:
        process = self.start_shell(program)
        output: str = process.stdout.read()
        assert process.wait() == 0
        return output

    def place_orders(self, count: int) -> None:
        """Place orders of seven customers, and one that is rolled back."""
        self.shell(f"""
with transaction.atomic():
    for number in range({count}):
        place_order(f"customer {{number % 7}}", "tea")
with transaction.atomic():
    place_order("bob", "rolled back")
    transaction.set_rollback(True)
""")

    def bills(self, last_order: int) -> list[int]:
        """Return the orders of all bills, once this order has one."""
        output = self.shell(f"""
import time
for _ in range({POLL_COUNT_MAX}):
    if Bill.objects.filter(order={last_order}).exists():
        break
    time.sleep(0.1)
print([bill.order for bill in Bill.objects.order_by("id")])
""")
        return json.loads(output)


def relayed_orders(client: SyncClient) -> list[int]:
    return [json.loads(record.value)["order"] for record in client.consume("orders", end="latest")]
