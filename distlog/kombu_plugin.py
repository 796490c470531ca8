"""Tells kombu about the URL `distlog://`, for applications that do not import `distlog.celery`.

Every program with Celery loads this module once distlog is installed, whichever broker it uses.
So the module only names the transport, and imports neither the client nor gRPC.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["distlog"] = "distlog.celery.transport:Transport"

# kombu loads the module as a serializer.  This one has no encoder and no decoder.
NO_SERIALIZER = (None, None, "application/x-distlog-none")
