"""The API listeners accept keepalive pings on an idle connection, and close a connection that floods them."""

import socket
import ssl
import time
from contextlib import ExitStack, closing
from pathlib import Path

from tests.process.updated_nodes import TOP
from tests.support.processes.starter import free_port
from tools.lab.federation import LocalFederation
from tools.lab.waiting import DEADLINE_S

#: The shortest interval between pings that the API guide allows, plus a margin for the server's coarse clock.
PING_INTERVAL_S = 5.5

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS, PING, GOAWAY = 4, 6, 7
ACK = 1


class IdleConnection:
    """An HTTP/2 connection without RPCs. gRPC clients cannot send a ping on demand."""

    def __init__(self, address: str, tls: Path) -> None:
        context = ssl.create_default_context(cafile=tls / "roots.pem")
        context.load_cert_chain(tls / "identity.pem")
        context.set_alpn_protocols(["h2"])
        host, port = address.split(":")
        connection = socket.create_connection((host, int(port)), DEADLINE_S)
        with context.wrap_socket(connection, server_hostname=host) as tls_socket:
            self._stream = tls_socket.makefile("rwb")
        self._stream.write(PREFACE)
        assert self._exchange(SETTINGS) == b""

    def close(self) -> None:
        self._stream.close()

    def ping(self) -> bytes:
        """Sends a ping. Returns the server's reason for closing the connection, or nothing if it stays open."""
        # The second exchange finds a GOAWAY that follows the ping's acknowledgement.
        return self._exchange(PING, bytes(8)) or self._exchange(SETTINGS)

    def _exchange(self, frame_type: int, payload: bytes = b"") -> bytes:
        """Sends a frame, and waits for its acknowledgement. Returns the debug data if a GOAWAY arrives first."""
        self._send(frame_type, 0, payload)
        while True:
            header = self._stream.read(9)
            assert header, "the server closed the connection without a GOAWAY"
            body, received_type, flags = self._stream.read(int.from_bytes(header[:3])), header[3], header[4]
            if received_type == GOAWAY:
                return body[8:] or b"no reason"
            if (received_type, flags) == (frame_type, ACK):
                return b""
            if (received_type, flags) == (SETTINGS, 0):
                self._send(SETTINGS, ACK, b"")

    def _send(self, frame_type: int, flags: int, payload: bytes) -> None:
        self._stream.write(len(payload).to_bytes(3) + bytes([frame_type, flags]) + bytes(4) + payload)
        self._stream.flush()


def test_only_pings_that_arrive_too_early_close_an_idle_connection(tmp_path: Path) -> None:
    with LocalFederation(tmp_path, [TOP]) as federation, ExitStack() as stack:
        user_address = f"127.0.0.1:{free_port()}"
        federation.configure("global", f'listen.user_address = "{user_address}"')
        federation.start_all()
        tls = Path(federation.context("global").tls)
        addresses = (federation.address("global"), user_address)
        connections = [stack.enter_context(closing(IdleConnection(address, tls))) for address in addresses]

        # The server tolerates two early pings. With those used up, a single interval shows whether it is allowed.
        for connection in connections:
            assert [connection.ping() for _ in range(3)] == [b""] * 3
        time.sleep(PING_INTERVAL_S)

        for connection in connections:
            assert connection.ping() == b""
            assert connection.ping() == b"too_many_pings"
