"""Addresses HOST:PORT and URLs, and which of them are on this machine."""

from __future__ import annotations

import ipaddress
import re
from typing import Annotated
from urllib.parse import urlsplit

from souverix.settings.declaration import Rule

_ADDRESS = re.compile(r"(\S+):(\d{1,5})", re.ASCII)

#: What a program says about an address on which it cannot listen. gRPC does not tell the cause.
NOT_BOUND = "cannot be bound: the port is in use, or this host does not have the address (yet)"


def host_of(address: str) -> str:
    """Returns the host in HOST:PORT, or "" if the text is not such an address."""
    parts = _ADDRESS.fullmatch(address)
    return parts[1] if parts and 0 < int(parts[2]) < 65536 else ""


def is_loopback(host: str) -> bool:
    """Tells whether a host is this machine's loopback interface."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.removeprefix("[").removesuffix("]")).is_loopback
    except ValueError:
        return False


def is_safe_url(text: str) -> bool:
    """Tells whether data can be sent to a URL: by TLS, or on this machine."""
    try:
        url = urlsplit(text)
        host, _ = url.hostname or "", url.port
    except ValueError:
        return False
    return bool(host) and (url.scheme == "https" or (url.scheme == "http" and is_loopback(host)))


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
