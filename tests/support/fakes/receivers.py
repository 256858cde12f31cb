"""Webhook and syslog receivers on 127.0.0.1, which tests can take offline."""

import base64
import hashlib
import hmac
import json
import socket
import socketserver
import ssl
import struct
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

from tests.support.processes.starter import free_port

SECRET = bytes(range(32))
SECRET_LINE = f"whsec_{base64.b64encode(SECRET).decode()}\n"


class _Receiver:
    """A server in a thread. Use it as a context manager. It keeps its port while offline."""

    def __init__(self) -> None:
        self.port = free_port()
        self._lock = threading.Lock()
        self._server: socketserver.BaseServer | None = None
        self._thread = threading.Thread()

    def _new_server(self) -> socketserver.BaseServer:
        raise NotImplementedError

    def __enter__(self) -> Self:
        self.come_online()
        return self

    def __exit__(self, *_: object) -> None:
        if self._server is not None:
            self.go_offline()

    def come_online(self) -> None:
        """Accepts connections."""
        self._server = self._new_server()
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()

    def go_offline(self) -> None:
        """Refuses connections."""
        assert self._server is not None
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
        self._server = None


class WebhookReceiver(_Receiver):
    """Checks the signature of each message, and keeps those that it accepts."""

    def __init__(self) -> None:
        super().__init__()
        self.secret = SECRET
        #: The HTTP status for valid messages.
        self.status = 204
        #: (id, type, id of the item) of each accepted message, in order.
        self.accepted: list[tuple[str, str, str]] = []
        #: The bodies of all valid messages, including rejected ones.
        self.bodies: list[Any] = []

    @property
    def url(self) -> str:
        """The receiver's URL."""
        return f"http://127.0.0.1:{self.port}/hook"

    def _new_server(self) -> socketserver.BaseServer:
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["content-length"]))
                self.send_response(receiver.take(self.headers, body))
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        return ThreadingHTTPServer(("127.0.0.1", self.port), Handler)

    def take(self, headers: Any, body: bytes) -> int:
        """Handles a message, and returns the HTTP status."""
        id_, time = headers["webhook-id"], headers["webhook-timestamp"]
        digest = hmac.new(self.secret, f"{id_}.{time}.".encode() + body, hashlib.sha256).digest()
        wanted = f"v1,{base64.b64encode(digest).decode()}"
        if wanted not in headers["webhook-signature"].split(" "):
            return 401
        document = json.loads(body)
        with self._lock:
            self.bodies.append(document)
            if 200 <= self.status < 300:
                self.accepted.append((id_, document["type"], document["data"]["id"]))
        return self.status


class SyslogReceiver(_Receiver):
    """Reads length-prefixed syslog messages over TCP or TLS."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__()
        self._tls = tls
        self.messages: list[str] = []
        #: How many connections break after their first bytes, as if the receiver had died.
        self.deaths = 0

    @property
    def address(self) -> str:
        """The listen address."""
        return f"127.0.0.1:{self.port}"

    def entries(self) -> list[Any]:
        """Returns the JSON documents in the messages, in the order of arrival."""
        with self._lock:
            return [json.loads(message.split(" ", 7)[7]) for message in self.messages]

    def _new_server(self) -> socketserver.BaseServer:
        receiver = self

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                if receiver.deaths:
                    receiver.deaths -= 1
                    self.rfile.read(10)
                    at_once = struct.pack("ii", 1, 0)
                    self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, at_once)
                    self.connection.close()
                else:
                    receiver.read(self.rfile)

        class Server(socketserver.ThreadingTCPServer):
            allow_reuse_address = True

            def get_request(self) -> tuple[Any, Any]:
                connection, peer = super().get_request()
                if receiver._tls is not None:
                    connection = receiver._tls.wrap_socket(connection, server_side=True)
                return connection, peer

        return Server(("127.0.0.1", self.port), Handler)

    def read(self, stream: Any) -> None:
        """Reads the messages of one connection."""
        while length := _until_space(stream):
            text = stream.read(int(length)).decode("ascii")
            assert len(text) == int(length)
            with self._lock:
                self.messages.append(text)


def _until_space(stream: Any) -> bytes:
    digits = b""
    while (digit := stream.read(1)) not in (b" ", b""):
        digits += digit
    return digits
