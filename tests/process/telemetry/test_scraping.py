"""Access control for the metrics endpoint."""

import socket
from collections.abc import Iterator

import pytest

from souverix.telemetry.scraping import MAX_CONNECTIONS, ScrapeServer
from tests.support.processes.starter import free_port


@pytest.fixture
def server() -> Iterator[ScrapeServer]:
    networks = ["192.0.2.9", "10.0.0.0/8", "2001:db8::/32"]
    with ScrapeServer(f"127.0.0.1:{free_port()}", networks) as listening:
        yield listening


@pytest.mark.parametrize(
    ("caller", "is_allowed"),
    [
        ("127.0.0.1", True),
        ("192.0.2.9", True),
        ("::ffff:10.1.2.3", True),
        ("2001:db8::7", True),
        ("192.0.2.10", False),
        ("::ffff:192.0.2.10", False),
        ("fe80::1%eth0", False),
    ],
)
def test_only_localhost_and_allowed_networks_can_scrape(server: ScrapeServer, caller: str, is_allowed: bool) -> None:
    assert server.verify_request(None, (caller, 40000)) == is_allowed


def test_connections_are_limited_and_closing_one_frees_a_slot(server: ScrapeServer) -> None:
    caller = ("192.0.2.9", 40000)
    assert all(server.verify_request(None, caller) for _ in range(MAX_CONNECTIONS))
    assert not server.verify_request(None, caller)
    ours, theirs = socket.socketpair()
    with ours:
        theirs.close()
        server.finish_request(ours, caller)
    assert server.verify_request(None, caller)
