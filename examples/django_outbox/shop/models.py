"""Orders, and the events that wait for the relay."""

from django.db import models, transaction


class Order(models.Model):
    customer = models.TextField()
    item = models.TextField()


class OutboxEvent(models.Model):
    key = models.TextField()
    value = models.JSONField()


def place_order(customer: str, item: str) -> None:
    # The database stores both rows, or neither.
    with transaction.atomic():
        order = Order.objects.create(customer=customer, item=item)
        OutboxEvent.objects.create(key=customer, value={"order": order.id, "item": item})
