from distlog import JobRef, SyncClient, partition_of

with SyncClient() as log:
    log.create_topic("reminders", exist_ok=True)
    with log.queue("reminders", group="mailers"):
        pass  # the queue must have had a worker

    offset = log.produce("reminders", b"please pay", key=b"invoice 7", delay_s=86_400)
    reminder = JobRef("reminders", partition_of(offset), offset, key=b"invoice 7")

    (job,) = log.cancel_jobs("mailers", [reminder])
    print(job.result)
