"""The telemetry settings of all programs."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass
from typing import Annotated
from urllib.parse import urlsplit

from souverix.settings.addresses import Address, host_of, is_loopback, is_safe_url
from souverix.settings.declaration import Rule, at_least, max_entries, one_of


def _is_endpoint(endpoint: str) -> bool:
    """Tells whether an OTLP receiver may be at the URL: on this host, or beyond it with TLS."""
    return is_safe_url(endpoint) and urlsplit(endpoint).port is not None


def _is_network(text: str) -> bool:
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class TelemetrySettings:
    """Where telemetry is sent; by default nowhere."""

    #: URL of the OTLP receiver. Empty: nothing is sent.
    endpoint: Annotated[
        str,
        Rule("a URL such as http://127.0.0.1:4317; on other hosts only https://", _is_endpoint),
    ] = ""
    #: Protocol of the receiver.
    protocol: Annotated[str, one_of("grpc", "http/protobuf")] = "grpc"
    #: Fraction of the traces started here that are recorded. For other traces, the program that started them decides.
    sampling_ratio: Annotated[float, at_least(0, 1)] = 1.0
    #: Where Prometheus can scrape metrics, without TLS. Empty: nowhere.
    prometheus_address: Address = ""
    #: The other hosts that may scrape. Empty: none, and `prometheus_address` must be a loopback address.
    prometheus_allowed_networks: Annotated[
        tuple[
            Annotated[str, Rule("an IP address, or a network such as 10.0.0.0/8", _is_network)], ...
        ],
        max_entries(64),
    ] = ()
    #: Service name in traces and metrics. Empty: the program's own.
    service_name: str = ""
    #: More attributes of this process.
    resource_attributes: Annotated[
        tuple[Annotated[str, Rule("NAME=VALUE", lambda pair: pair.find("=") > 0)], ...],
        max_entries(64),
    ] = ()
    #: Seconds between two exports of metrics, when gauges are also read.
    interval_s: Annotated[float, at_least(0.1, 3600)] = 15.0
    #: Disk space for what the receiver has not taken yet, half each for spans and metrics. Beyond it, the oldest data
    #: is dropped. 0: only a little waits, in memory.
    buffer_mib: Annotated[float, at_least(0, 1024)] = 64.0

    def __post_init__(self) -> None:
        """Raises `ValueError` if metrics would leave this host, and nobody has said for whom."""
        address = self.prometheus_address
        if address and not (is_loopback(host_of(address)) or self.prometheus_allowed_networks):
            raise ValueError(
                f"prometheus_address is {address!r}, but must be a loopback address, because it has no TLS. To scrape "
                "from other hosts, name them in telemetry.prometheus_allowed_networks"
            )

    @property
    def is_on(self) -> bool:
        """Whether any telemetry is exported."""
        return bool(self.endpoint or self.prometheus_address)
