"""Programs that measure queues and Celery.

`python -m benchmarks.queues` compares queues with the other `systems`: Kafka's share groups and
NATS JetStream.  Its processes run `worker`.

ordered         ordered queues beside unordered ones and groups; blocked jobs
celery_brokers  Celery on distlog, RabbitMQ and Redis
celery_faults   the tasks that Celery loses or redelivers on distlog and Redis
celery_app      the app and the worker of both
"""
