"""A load balancer that passes TLS through, and forwards only the connections that ask for one of its server names."""

import selectors
import socket
import socketserver
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

from souverix.dial.proxies import split_host_port

_RECORD_HEADER_BYTES = 5


def _encode_server_name(name: str) -> bytes:
    """Returns the `ServerName` structure of RFC 6066, whose length prefix keeps a name from matching a longer one."""
    return b"\0" + len(name).to_bytes(2) + name.encode()


def _forward(first: socket.socket, second: socket.socket) -> None:
    """Copies data in both directions until either side closes its connection."""
    with selectors.DefaultSelector() as selector:
        selector.register(first, selectors.EVENT_READ, (first, second))
        selector.register(second, selectors.EVENT_READ, (second, first))
        while True:
            for key, _ in selector.select():
                source, destination = key.data
                if not (data := source.recv(65536)):
                    return
                destination.sendall(data)


@contextmanager
def route_by_sni(backend: str, names: Collection[str]) -> Iterator[str]:
    """Runs a router in front of the HOST:PORT `backend`, and yields its address, whose host is `localhost`."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                header = self.request.recv(_RECORD_HEADER_BYTES, socket.MSG_WAITALL)
                hello = self.request.recv(int.from_bytes(header[3:]), socket.MSG_WAITALL)
                if any(_encode_server_name(name) in hello for name in names):
                    with socket.create_connection(split_host_port(backend)) as server:
                        server.sendall(header + hello)
                        _forward(self.request, server)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as router:
        router.daemon_threads = True
        thread = threading.Thread(target=router.serve_forever)
        thread.start()
        try:
            yield f"localhost:{router.server_address[1]}"
        finally:
            router.shutdown()
            thread.join()
