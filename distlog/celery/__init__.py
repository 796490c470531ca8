"""Makes distlog a broker for Celery.  Its URL is `distlog://HOST:PORT`.

kombu learns of that URL from `distlog.kombu_plugin`, or from the import of this package.

The client runs in the *bridge*.  A worker shares one bridge process with its pool.
A sender runs the bridge in a thread, so that its first task costs no start of Python.

    Celery's processes                           the bridge
    transport -> channel -> link  == sockets ==  session -> broker -> Client

    transport   kombu's entry point: connects, and joins Celery's event loop
    channel     AMQP's methods, as requests to the bridge
    envelope    a message as the value of a record
    tasks       reads Celery's own fields: due times and revocations
    outages     requeues a task that could not send its retry or its next step
    starts      begins no task that another worker may have got
    children    keeps the tasks of a prefork pool's children when the connection ends
    deadlines   ends a send before a web server's timeout
    scheduler   lets several beats share a schedule; `django_scheduler` for django-celery-beat
    settings    the URL and the options
    ignored     warns of the settings of other brokers that have no effect
    link        the sockets of one connection
    launcher    starts the bridge, and passes sockets to it
    protocol    the messages on these sockets
    bridge/     exchanges and queues, made of topics

Invariants
- Celery's processes never start grpcio for distlog, so they may fork at any time.
- Workers and programs with gevent start no thread for distlog.
- The bridge listens at no address.  Only the program and its children can use its credentials.
- A requeued task is the same job with one more attempt, never a copy.
- A send that kombu retries is the same write, with the same producer id and sequence.

Only the import and the names of the schedulers are public, not the modules.
"""

try:
    import distlog.kombu_plugin
except ModuleNotFoundError as error:
    error.add_note("distlog.celery needs the extra `celery`: pip install '.[celery]' in a clone")
    raise

# Imported now, or each short-lived child of a program would import the client for its first task.
import distlog.celery.transport  # noqa: F401
