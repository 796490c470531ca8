"""The process that runs the client for Celery's processes, and makes a broker of topics.

    process         accepts connections
    session         serves the requests of one connection
    subscription    one consumer, and its unacknowledged jobs
    broker          routes messages to queues
    bindings        exchanges, queues and bindings        PREFIX.bindings
    task_queues     queues that workers share             PREFIX.queue.NAME, PREFIX.dead.NAME
    private_queues  queues of one program                 PREFIX.broadcasts, .events, .replies
    revocations     revoked tasks                         PREFIX.revoked
    topics          creates the topics with fixed names
    failures        errors as AMQP's reply codes

The bridge uses only the public API of the client, and never decodes a message.
"""
