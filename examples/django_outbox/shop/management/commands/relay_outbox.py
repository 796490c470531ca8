"""The command `relay_outbox`, which moves the events of the outbox to the topic `orders`."""

import json
import signal
import time
from typing import Any

from django.core.management.base import BaseCommand

from distlog import SyncClient, SyncProducer
from shop.models import OutboxEvent


class Command(BaseCommand):
    is_stopping = False

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument("--until-empty", action="store_true")

    def handle(self, until_empty: bool, **options: Any) -> None:
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "is_stopping", True))
        with SyncClient() as log:
            log.create_topic("orders", exist_ok=True)
            with log.producer("orders") as producer:
                while not self.is_stopping:
                    if events := list(OutboxEvent.objects.order_by("id")[:500]):
                        self.relay(events, producer)
                    elif until_empty:
                        break
                    else:
                        time.sleep(0.2)

    def relay(self, events: list[OutboxEvent], producer: SyncProducer) -> None:
        for event in events:
            value = json.dumps(event.value).encode()
            headers = {"outbox-id": b"%d" % event.id}
            producer.produce(value, key=event.key.encode(), headers=headers)
        producer.flush()  # delete only what the cluster has acknowledged
        # Name each row: one with a lower id may have committed since the query.
        OutboxEvent.objects.filter(id__in=[event.id for event in events]).delete()
        print("relayed", len(events), flush=True)
