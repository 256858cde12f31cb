"""Addresses HOST:PORT and URLs, and which of them are on this machine."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Annotated
from urllib.parse import urlsplit

from souverix.settings.declaration import Rule

_ADDRESS = re.compile(r"(\S+):(\d{1,5})", re.ASCII)
_DNS_NAME = re.compile(r"(?=.{1,253}\Z)[\w-]+(\.[\w-]+)*\.?", re.ASCII)
_WILDCARDS = ("0.0.0.0", "[::]")  # noqa: S104 compared, not bound

#: What a program says about an address on which it cannot listen. gRPC does not tell the cause.
NOT_BOUND = "cannot be bound: the port is in use, or this host does not have the address (yet)"


def host_of(address: str) -> str:
    """Returns the host in HOST:PORT, or "" if the text is not such an address."""
    parts = _ADDRESS.fullmatch(address)
    return parts[1] if parts and 0 < int(parts[2]) < 65536 else ""


def is_ip_address(host: str) -> bool:
    """Tells whether a text is an IP address, without brackets."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_wildcard(host: str) -> bool:
    """Tells whether a host, without brackets, stands for all addresses of this machine."""
    return address_of(host, 0).removesuffix(":0") in _WILDCARDS


def is_host(text: str) -> bool:
    """Tells whether a text is a DNS name or an IP address that others can dial."""
    return bool(_DNS_NAME.fullmatch(text) or is_ip_address(text)) and not is_wildcard(text)


def address_of(host: str, port: int | str) -> str:
    """Returns HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def advertised(address: str, host: str) -> str:
    """Returns where others reach a listener, if they know its machine as `host`. Empty: unknown, or no listener."""
    if address and host:
        return address_of(host, address.rpartition(":")[2])
    return "" if host_of(address) in _WILDCARDS else address


def is_loopback(host: str) -> bool:
    """Tells whether a host is this machine's loopback interface."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.removeprefix("[").removesuffix("]")).is_loopback
    except ValueError:
        return False


def shared_ports(listeners: Mapping[str, str]) -> Iterator[str]:
    """Yields a message for each two listeners that need the same port. `listeners` has addresses by their settings."""
    for (first, one), (second, other) in combinations(listeners.items(), 2):
        hosts = {host_of(each).replace("localhost", "127.0.0.1") for each in (one, other)}
        is_same_port = "" not in hosts and one.rpartition(":")[2] == other.rpartition(":")[2]
        if is_same_port and (len(hosts) == 1 or hosts & {"0.0.0.0", "[::]"}):  # noqa: S104 only compared
            yield f"{second} {other} has the same port as {first} {one}: give each listener its own"


def is_safe_url(text: str) -> bool:
    """Tells whether data can be sent to a URL: by TLS, or on this machine."""
    try:
        url = urlsplit(text)
        host, _ = url.hostname or "", url.port
    except ValueError:
        return False
    return bool(host) and (url.scheme == "https" or (url.scheme == "http" and is_loopback(host)))


#: The type of a setting that is a host.
Host = Annotated[str, Rule("a DNS name or an IP address, without a port", is_host)]

#: The type of a setting that is an address.
Address = Annotated[str, Rule("HOST:PORT, such as 127.0.0.1:7400", host_of)]

#: The type of a setting that is an address on this machine only.
LoopbackAddress = Annotated[
    str,
    Rule(
        "a loopback address, such as 127.0.0.1:7401, because it has no TLS",
        lambda address: is_loopback(host_of(address)),
    ),
]


def is_private_url(url: str) -> bool:
    """Tells whether nobody on the way can read what is sent to the URL."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    host = parts.hostname or ""
    return bool(host) and (
        parts.scheme == "https" or (parts.scheme == "http" and is_loopback(host))
    )
