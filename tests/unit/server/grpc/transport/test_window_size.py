"""The window that a node grants to each stream, as a client of HTTP/2 sees it."""

import asyncio
from contextlib import closing

import pytest
from h2.connection import H2Connection
from h2.events import PingAckReceived

from distlog.node.config import ServeConfig
from distlog.node.real import server_limits
from tests.support.grpc_server import HEADERS, serve


@pytest.mark.parametrize("size", [64 << 10, 4 << 20])
def test_new_stream_may_send_one_window_at_once(size):
    async def body(server):
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        connection = H2Connection()
        connection.initiate_connection()
        with closing(writer):
            # The second answer follows all frames with which the node begins a connection.
            for _ in range(2):
                connection.ping(bytes(8))
                writer.write(connection.data_to_send())
                events = []
                while not any(isinstance(each, PingAckReceived) for each in events):
                    data = await reader.read(4096)
                    assert data
                    events = connection.receive_data(data)
        connection.send_headers(1, list(HEADERS.items()))
        # This is the smaller of the stream's window and the connection's, which begins at 65,535.
        assert size - 1 <= connection.local_flow_control_window(1) <= size

    serve(body, server_limits(ServeConfig(grpc_window_size=size), 1024))
