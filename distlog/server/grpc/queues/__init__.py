"""The service log.v1.Queues: job queues.

queue_service        lists the handlers
  work_call          the stream of one worker
    worker_configs   decides whether a worker's settings become those of its queue
  job_calls          the calls for workers without a stream
    job_locks        their part on one shard
  queue_admin_calls  the calls that describe and change queues
"""
