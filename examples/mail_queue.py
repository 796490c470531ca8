"""Run jobs: one succeeds, one is retried, and one becomes a dead letter."""

from distlog import Job, SyncClient


def send(job: Job) -> None:
    if b"@" not in job.value:
        job.reject("no address")  # a dead letter, without retries
    elif job.value.startswith(b"busy") and job.attempt == 1:
        raise ConnectionError("try later")  # retried after a second
    else:
        print("sent to", job.value.decode(), "at attempt", job.attempt)  # accepted


with SyncClient() as log:
    log.create_topic("mail", exist_ok=True)
    for address in (b"ann@example.org", b"busy@example.org", b"nobody"):
        log.produce("mail", address)

    # Without until_empty, a worker waits for new jobs forever.
    with log.queue("mail", group="senders", until_empty=True) as jobs:
        jobs.run(send)

    for letter in log.consume("mail.dead", end="latest"):
        print("dead:", letter.value, dict(letter.headers)["__dlq.errors.message"])
