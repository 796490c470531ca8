"""Both ends of one connection, without a network."""

from collections.abc import Iterable

from distlog.cluster.transport.connection import Event, PeerConnection, encode_message
from distlog.cluster.transport.handshake import Accepted, Greeting, Hello
from distlog.cluster.transport.limits import PeerLimits

LIMITS = PeerLimits()


def hello(node_id: str = "n1", cluster_id: str = "c") -> Hello:
    """Return a node's hello."""
    return Hello(
        node_id=node_id,
        directory_id=f"directory-of-{node_id}",
        cluster_id=cluster_id,
        voters={"n1": "directory-of-n1", "n2": "directory-of-n2"} if cluster_id else {},
        client_address=f"{node_id}:8400",
        peer_address=f"{node_id}:8401",
    )


def greeting(node_id: str = "n1", cluster_id: str = "c", attempt: int = 1) -> Greeting:
    """Return a first message."""
    return Greeting(incarnation=7, attempt=attempt, hello=hello(node_id, cluster_id))


def events_of(connection: PeerConnection, chunks: Iterable[bytes]) -> list[Event]:
    """Feed a stream in pieces and return the events.  Every greeting is accepted."""
    events = []
    for chunk in chunks:
        connection.receive_data(chunk)
        while (event := connection.next_event()) is not None:
            events.append(event)
            if isinstance(event, Greeting):
                if connection.own is None:
                    connection.greet(greeting("n1"))
                connection.accept()
    return events


def opened(limits: PeerLimits = LIMITS) -> PeerConnection:
    """Return an open incoming connection from n2, without the handshake's events."""
    connection = PeerConnection(limits)
    stream = encode_message(greeting("n2")) + encode_message(Accepted())
    assert len(events_of(connection, [stream])) == 2
    return connection
