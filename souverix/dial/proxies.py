"""Which HTTP proxy the environment names for an address. The variables are those that gRPC and curl read."""

from __future__ import annotations

import base64
import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote, urlsplit

#: The first of these that is set names the proxy.
PROXY_VARIABLES = ("grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy")

#: The first of these that is set lists the hosts that are never dialled through the proxy.
EXEMPTION_VARIABLES = ("no_grpc_proxy", "no_proxy", "NO_PROXY")

#: Always exempt: for a proxy, they would mean its own machine.
_THIS_MACHINE = ("localhost", "127.0.0.1", "::1", "0.0.0.0", "::")  # noqa: S104 nothing listens here


class ProxyInvalid(ValueError):
    """A variable names no proxy that can be used. The message does not quote it: it may contain a password."""


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy that takes CONNECT (RFC 9110, 9.3.6). `address` is HOST:PORT."""

    address: str
    #: The value of the header Proxy-Authorization, or empty.
    authorization: str = field(default="", repr=False)


def split(address: str) -> tuple[str, int]:
    """Returns the host, without brackets, and the port of HOST:PORT. Raises `ValueError`."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def join(host: str, port: int) -> str:
    """Returns HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Returns the IP address that a host is, or None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def proxy_for(address: str, environment: Mapping[str, str]) -> Proxy | None:
    """Returns the proxy for HOST:PORT, or None if there is none or the host is exempt. Raises `ProxyInvalid`."""
    variable = next((name for name in PROXY_VARIABLES if environment.get(name)), None)
    if variable is None:
        return None
    listed = next(filter(None, map(environment.get, EXEMPTION_VARIABLES)), "")
    exemptions = (*_THIS_MACHINE, *listed.lower().replace(",", " ").split())
    if any(_is_exempt(address.lower(), exemption) for exemption in exemptions):
        return None
    text = environment[variable].strip()
    try:
        url = urlsplit(text if "://" in text else f"http://{text}")
        host, port = url.hostname, url.port or 80
    except ValueError:
        host = None
    # A "/" or "#" in a password that is not percent-encoded would make the user's name the host.
    if not host or url.scheme != "http" or "@" in url.path + url.query + url.fragment:
        raise ProxyInvalid(
            f"{variable} is ignored: it is not of the form http://[USER:PASSWORD@]HOST:PORT"
        )
    if url.username is None:
        return Proxy(join(host, port))
    credentials = f"{unquote(url.username)}:{unquote(url.password or '')}"
    return Proxy(join(host, port), f"Basic {base64.b64encode(credentials.encode()).decode()}")


def httpx_options(url: str, environment: Mapping[str, str]) -> dict[str, Any]:
    """Returns the options of an httpx client for a URL.

    httpx makes no client at all if any variable names a SOCKS proxy. Such a variable is ignored, as for links.
    """
    usable = {
        name: value for name, value in environment.items() if not value.lower().startswith("socks")
    }
    if not any(name.lower().endswith("_proxy") for name in environment.keys() - usable.keys()):
        return {}
    parts = urlsplit(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    try:
        proxy = proxy_for(join(parts.hostname or "", port), usable)
    except ProxyInvalid:
        proxy = None
    named = next(filter(None, map(usable.get, PROXY_VARIABLES)), "").strip()
    return {"trust_env": False, "proxy": proxy and f"http://{named.rpartition('://')[2]}"}


def _is_exempt(address: str, exemption: str) -> bool:
    """An exemption is "*", a name with the names below it, an IP address, a network, or HOST:PORT."""
    host, _ = split(address)
    if exemption in ("*", address):
        return True
    ip = ip_of(host)
    if ip is None:
        return f".{host.rstrip('.')}".endswith(f".{exemption.lstrip('*.')}")
    try:
        return ip in ipaddress.ip_network(exemption.strip("[]"), strict=False)
    except ValueError:
        return False
