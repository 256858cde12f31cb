"""A threaded HTTP CONNECT proxy (RFC 9110, 9.3.6) that acts as a site's only egress."""

import base64
import contextlib
import select
import socket
import socketserver
import threading
from collections.abc import Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, Self


class HttpProxy(socketserver.ThreadingTCPServer):
    """Connects callers to `hosts`, which only the proxy can resolve, and rejects all other targets.

    `hosts` maps names to IP addresses. With `login`, USER:PASSWORD, callers must authenticate.
    """

    daemon_threads = True

    def __init__(self, hosts: Mapping[str, str], login: str = "") -> None:
        super().__init__(("127.0.0.1", 0), _Tunnel)
        self.hosts = hosts
        self.authorization = f"Basic {base64.b64encode(login.encode()).decode()}" if login else None
        #: HOST:PORT of every request.
        self.asked: list[str] = []
        self.endpoint = f"127.0.0.1:{self.server_address[1]}"

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class _Tunnel(BaseHTTPRequestHandler):
    server: HttpProxy

    def do_CONNECT(self) -> None:
        self.server.asked.append(self.path)
        host, _, port = self.path.rpartition(":")
        if self.headers["Proxy-Authorization"] != self.server.authorization:
            return self.send_error(HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)
        if host not in self.server.hosts:
            return self.send_error(HTTPStatus.FORBIDDEN)
        try:
            far = socket.create_connection((self.server.hosts[host], int(port)))
        except OSError:
            return self.send_error(HTTPStatus.BAD_GATEWAY)
        self.send_response(HTTPStatus.OK)
        self.end_headers()
        other = {self.connection: far, far: self.connection}
        with far, contextlib.suppress(OSError):
            while True:
                for source in select.select(list(other), [], [])[0]:
                    if not (data := source.recv(65536)):
                        return None
                    other[source].sendall(data)
        return None

    def log_message(self, *_: Any) -> None:
        """Logs nothing."""
