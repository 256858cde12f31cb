"""The HTTP server that Prometheus scrapes. It answers only this host, and the networks that are allowed."""

from __future__ import annotations

import ipaddress
import socket
import threading
from collections.abc import Sequence
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

#: Most connections at once. Each has a thread, and a few servers of Prometheus need one each.
MAX_CONNECTIONS = 16

#: Time in seconds after which a silent connection is closed: Prometheus's default limit for a scrape.
SILENCE_LIMIT_S = 10.0


class _Handler(WSGIRequestHandler):
    timeout = SILENCE_LIMIT_S

    def log_message(self, *_: Any, **__: Any) -> None:
        """Logs nothing."""


class ScrapeServer(ThreadingMixIn, WSGIServer):
    """Listens at HOST:PORT. Raises `OSError` if that cannot be bound."""

    daemon_threads = True

    def __init__(self, address: str, allowed_networks: Sequence[str]) -> None:
        self._networks = [ipaddress.ip_network(each) for each in allowed_networks]
        self._places = threading.Semaphore(MAX_CONNECTIONS)
        host, _, port = address.rpartition(":")
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host.strip("[]"), int(port)), _Handler)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Tells whether a caller is allowed, and takes a place for it."""
        ip = ipaddress.ip_address(client_address[0])
        ip = getattr(ip, "ipv4_mapped", None) or ip
        is_allowed = ip.is_loopback or any(ip in network for network in self._networks)
        return is_allowed and self._places.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Answers a caller, and frees its place."""
        try:
            super().finish_request(request, client_address)
        except OSError:
            pass  # The caller has left, or is silent.
        finally:
            self._places.release()
