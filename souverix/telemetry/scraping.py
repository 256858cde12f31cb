"""The HTTP server that Prometheus scrapes. It accepts connections only from loopback and the allowed networks."""

import ipaddress
import socket
import threading
from collections.abc import Sequence
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

#: Maximum concurrent connections. Each uses a thread, and a Prometheus server needs only one.
MAX_CONNECTIONS = 16

#: Idle connections are closed after this long, which matches Prometheus's default scrape timeout.
IDLE_TIMEOUT_S = 10.0


class _Handler(WSGIRequestHandler):
    timeout = IDLE_TIMEOUT_S

    def log_message(self, *_: Any, **__: Any) -> None:
        """Disables access logging."""


class ScrapeServer(ThreadingMixIn, WSGIServer):
    """Listens on HOST:PORT. Raises `OSError` if the address cannot be bound."""

    daemon_threads = True

    def __init__(self, address: str, allowed_networks: Sequence[str]) -> None:
        self._networks = [ipaddress.ip_network(network) for network in allowed_networks]
        self._connection_slots = threading.Semaphore(MAX_CONNECTIONS)
        host, _, port = address.rpartition(":")
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host.strip("[]"), int(port)), _Handler)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Accepts a connection if the client is allowed and a connection slot can be reserved."""
        ip = ipaddress.ip_address(client_address[0])
        ip = getattr(ip, "ipv4_mapped", None) or ip
        is_allowed = ip.is_loopback or any(ip in network for network in self._networks)
        return is_allowed and self._connection_slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Handles a request and releases its connection slot."""
        try:
            super().finish_request(request, client_address)
        except OSError:
            pass  # The client disconnected or timed out.
        finally:
            self._connection_slots.release()
