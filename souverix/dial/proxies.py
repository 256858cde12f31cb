"""Selects the HTTP proxy for an address, using the same environment variables as gRPC and curl."""

import base64
import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote, urlsplit

#: Variables that specify the proxy, in order of precedence.
PROXY_VARIABLES = ("grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy")

#: Variables that list the hosts that bypass the proxy, in order of precedence.
EXEMPTION_VARIABLES = ("no_grpc_proxy", "no_proxy", "NO_PROXY")

#: These hosts always bypass the proxy, which would interpret them as its own host.
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1", "0.0.0.0", "::")  # noqa: S104 nothing listens here


class ProxyInvalid(ValueError):
    """A proxy variable is malformed. The message omits the value, which may contain a password."""


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy that supports CONNECT (RFC 9110, 9.3.6). `address` is HOST:PORT."""

    address: str
    #: The Proxy-Authorization header value, or an empty string.
    authorization: str = field(default="", repr=False)


def split_host_port(address: str) -> tuple[str, int]:
    """Splits HOST:PORT and strips the brackets from an IPv6 host. Raises `ValueError`."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def join_host_port(host: str, port: int | str) -> str:
    """Returns HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parses `host` as an IP address. Returns None if it is a host name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def find_proxy(address: str, environment: Mapping[str, str]) -> Proxy | None:
    """Returns the proxy for HOST:PORT, or None if there is none or the host is exempt. Raises `ProxyInvalid`."""
    variable = next((name for name in PROXY_VARIABLES if environment.get(name)), None)
    if variable is None:
        return None
    no_proxy = next(filter(None, map(environment.get, EXEMPTION_VARIABLES)), "")
    exemptions = (*_LOCAL_HOSTS, *no_proxy.lower().replace(",", " ").split())
    if any(_is_exempt(address.lower(), exemption) for exemption in exemptions):
        return None
    text = environment[variable].strip()
    try:
        url = urlsplit(text if "://" in text else f"http://{text}")
        host, port = url.hostname, url.port or 80
    except ValueError:
        host = None
    # An unescaped "/" or "#" in the password would cause the user name to be parsed as the host.
    if not host or url.scheme != "http" or "@" in url.path + url.query + url.fragment:
        raise ProxyInvalid(f"ignoring {variable}: expected the format http://[USER:PASSWORD@]HOST:PORT")
    if url.username is None:
        return Proxy(join_host_port(host, port))
    credentials = f"{unquote(url.username)}:{unquote(url.password or '')}"
    return Proxy(join_host_port(host, port), f"Basic {base64.b64encode(credentials.encode()).decode()}")


def httpx_options(url: str, environment: Mapping[str, str]) -> dict[str, Any]:
    """Returns the proxy options for an httpx client that requests `url`.

    httpx fails to create a client if any variable specifies a SOCKS proxy. Such variables are ignored, as they are for
    gRPC connections.
    """
    without_socks = {name: value for name, value in environment.items() if not value.lower().startswith("socks")}
    if not any(name.lower().endswith("_proxy") for name in environment.keys() - without_socks.keys()):
        return {}
    parts = urlsplit(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    try:
        proxy = find_proxy(join_host_port(parts.hostname or "", port), without_socks)
    except ProxyInvalid:
        proxy = None
    proxy_url = next(filter(None, map(without_socks.get, PROXY_VARIABLES)), "").strip()
    return {"trust_env": False, "proxy": proxy and f"http://{proxy_url.rpartition('://')[2]}"}


def _is_exempt(address: str, exemption: str) -> bool:
    """Matches a no_proxy entry: "*", a domain including its subdomains, an IP address, a CIDR range, or HOST:PORT."""
    host, _ = split_host_port(address)
    if exemption in ("*", address):
        return True
    ip = parse_ip(host)
    if ip is None:
        return f".{host.rstrip('.')}".endswith(f".{exemption.lstrip('*.')}")
    try:
        return ip in ipaddress.ip_network(exemption.strip("[]"), strict=False)
    except ValueError:
        return False
