"""The process that runs the client for Celery's processes, and makes a broker of topics.

    process         accepts connections
    session         serves the requests of one connection
    timeouts        ends a request when the app wants that
    budget          one prefetch count for the consumers of a channel
    subscription    one consumer, and its unacknowledged jobs
    brokers         the client; follows a cluster that was replaced
    sends           lets kombu repeat a failed send without a duplicate
    broker          routes messages to queues
    bindings        exchanges, queues and bindings        PREFIX.bindings
    task_queues     queues that workers share             PREFIX.queue.NAME, PREFIX.dead.NAME
    queue_topics    creates and corrects their topics
    extra_topics    for priorities and long delays        PREFIX.queue-SUFFIX.NAME
    private_queues  queues of one program                 PREFIX.broadcasts, .events, .replies
    overflow        the results of `rpc://` that exceed the memory of their queue
    revocations     revoked tasks                         PREFIX.revoked
    runs            the claims of beats                   PREFIX.schedule
    topics          creates the topics with fixed names
    failures        errors as AMQP's reply codes
    log_relay       passes a process's log messages to the program

The bridge never decodes a message.  It drives the client's queue sessions itself, because one
worker may have hundreds of them.
"""
