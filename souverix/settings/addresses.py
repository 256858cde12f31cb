"""Parses and validates HOST:PORT addresses and URLs."""

import ipaddress
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import Annotated
from urllib.parse import urlsplit

from souverix.dial.proxies import join_host_port
from souverix.settings.declaration import Rule

_ADDRESS = re.compile(r"(\S+):(\d{1,5})", re.ASCII)
_DNS_NAME = re.compile(r"(?=.{1,253}\Z)[\w-]+(\.[\w-]+)*\.?", re.ASCII)
_WILDCARDS = ("0.0.0.0", "[::]")  # noqa: S104 compared, not bound

#: The error text for a failed bind. It lists the likely causes because gRPC does not report the actual one.
NOT_BOUND = "cannot be bound: the port is in use, or the address is not (yet) assigned to this host"


def parse_host(address: str) -> str:
    """Returns the host in HOST:PORT, or an empty string if the address is invalid."""
    match = _ADDRESS.fullmatch(address)
    return match[1] if match and 0 < int(match[2]) < 65536 else ""


def split_addresses(_context: object, _option: object, values: Sequence[str]) -> tuple[str, ...]:
    """Parses a command-line option whose addresses may be repeated or comma-separated."""
    return tuple(part.strip() for word in values for part in word.split(",") if part.strip())


def is_ip_address(host: str) -> bool:
    """Returns whether a string is an IP address without brackets."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_wildcard(host: str) -> bool:
    """Returns whether a host, without brackets, is a wildcard address (0.0.0.0 or ::)."""
    return join_host_port(host, 0).removesuffix(":0") in _WILDCARDS


def is_host(text: str) -> bool:
    """Returns whether a string is a DNS name or a non-wildcard IP address."""
    return bool(_DNS_NAME.fullmatch(text) or is_ip_address(text)) and not is_wildcard(text)


def advertised_address(address: str, host: str) -> str:
    """Returns the address that clients should use for a listener, given the machine's advertised `host`.

    Returns an empty string if `address` is empty, or is a wildcard and `host` is not set.
    """
    if address and host:
        return join_host_port(host, address.rpartition(":")[2])
    return "" if parse_host(address) in _WILDCARDS else address


def is_loopback(host: str) -> bool:
    """Returns whether a host is localhost or a loopback address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.removeprefix("[").removesuffix("]")).is_loopback
    except ValueError:
        return False


def find_port_conflicts(listeners: Mapping[str, str]) -> Iterator[str]:
    """Yields an error message for each pair of conflicting listeners. `listeners` maps setting names to addresses."""
    for (first_name, first_address), (second_name, second_address) in combinations(listeners.items(), 2):
        hosts = {parse_host(address).replace("localhost", "127.0.0.1") for address in (first_address, second_address)}
        is_same_port = "" not in hosts and first_address.rpartition(":")[2] == second_address.rpartition(":")[2]
        if is_same_port and (len(hosts) == 1 or hosts & {"0.0.0.0", "[::]"}):  # noqa: S104 only compared
            yield (
                f"{second_name} {second_address} has the same port as {first_name} {first_address}; "
                "use a different port for each listener"
            )


def is_safe_url(text: str) -> bool:
    """Returns whether a URL has a valid port and uses either HTTPS or loopback HTTP."""
    try:
        url = urlsplit(text)
        host, _ = url.hostname or "", url.port
    except ValueError:
        return False
    return bool(host) and (url.scheme == "https" or (url.scheme == "http" and is_loopback(host)))


#: The type of a host setting.
Host = Annotated[str, Rule("a DNS name or an IP address, without a port", is_host)]

#: The type of a HOST:PORT setting.
Address = Annotated[str, Rule("HOST:PORT, such as 127.0.0.1:7400", parse_host)]

#: The type of a HOST:PORT setting that must be a loopback address.
LoopbackAddress = Annotated[
    str,
    Rule(
        "a loopback address, such as 127.0.0.1:7401, because the listener does not use TLS",
        lambda address: is_loopback(parse_host(address)),
    ),
]


def is_private_url(url: str) -> bool:
    """Returns whether a URL is safe from eavesdropping, because it uses either HTTPS or loopback HTTP."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    host = parts.hostname or ""
    return bool(host) and (parts.scheme == "https" or (parts.scheme == "http" and is_loopback(host)))
