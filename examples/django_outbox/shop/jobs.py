"""A job that a request sends after its commit, and the job's handler."""

from django.db import transaction

from distlog import Job, SyncClient
from shop.models import Order

# One client for all requests.  In an outage, it raises before gunicorn's timeout of 30 s.
log = SyncClient(timeout_s=10)


def confirm_later(order: Order) -> None:
    # Before the commit, a worker would not find the order.  A rollback sends nothing.
    transaction.on_commit(lambda: log.produce("confirmations", b"%d" % order.id))


def confirm(job: Job) -> None:
    order = Order.objects.get(id=int(job.value))
    print("confirmed", order.item, "to", order.customer, flush=True)
