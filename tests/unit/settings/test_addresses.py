"""Address parsing and loopback detection."""

import pytest

from souverix.settings.addresses import is_loopback, parse_host


@pytest.mark.parametrize("address", ["127.0.0.1:1", "127.8.8.8:65535", "[::1]:1", "localhost:1"])
def test_loopback_addresses_are_recognized(address: str) -> None:
    assert is_loopback(parse_host(address))


@pytest.mark.parametrize("address", ["0.0.0.0:1", "[::]:1", "10.0.0.1:1", "example.org:1"])
def test_remote_addresses_are_not_loopback(address: str) -> None:
    assert parse_host(address)
    assert not is_loopback(parse_host(address))


@pytest.mark.parametrize(
    "text", ["", "localhost", ":1", "a:", "a:0", "a:x", "a:²", "a:65536", "a b:1", "a:" + 5000 * "9"]
)
def test_invalid_addresses_are_rejected(text: str) -> None:
    assert parse_host(text) == ""
