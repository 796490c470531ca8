"""A small app: its module holds a client, a view writes a job, and a handler runs it."""

from distlog import Job, SyncClient

log = SyncClient()
sent: list[str] = []


def sign_up(address: str) -> None:
    log.produce("mail", address.encode())


def send(job: Job) -> None:
    sent.append(job.value.decode("ascii"))
