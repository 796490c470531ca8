from distlog import SyncClient

with SyncClient() as log:
    log.create_topic("invoices", exist_ok=True)
    for customer in (b"ann", b"bob", b"bob"):
        log.produce("invoices", b"an invoice", key=customer)

    with log.queue("invoices", group="billing", ordered=True) as jobs:
        next(jobs).retry(86_400 * 2, "KeyError: 'vat'")
        next(jobs).retry(86_400 * 2, "no such product")
