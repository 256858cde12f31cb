"""Telemetry settings shared by all binaries."""

import ipaddress
from dataclasses import dataclass
from typing import Annotated
from urllib.parse import urlsplit

from souverix.settings.addresses import Address, is_loopback, is_safe_url, parse_host
from souverix.settings.declaration import Rule, at_least, max_entries, one_of


def _is_endpoint(endpoint: str) -> bool:
    """Returns whether a URL is a valid OTLP endpoint: HTTPS or loopback HTTP, with an explicit port."""
    return is_safe_url(endpoint) and urlsplit(endpoint).port is not None


def _is_network(text: str) -> bool:
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class TelemetrySettings:
    """Telemetry export. Disabled by default."""

    #: URL of the OTLP receiver. If empty, OTLP export is disabled.
    endpoint: Annotated[
        str, Rule("a URL such as http://127.0.0.1:4317; remote hosts require https://", _is_endpoint)
    ] = ""
    #: OTLP transport protocol.
    protocol: Annotated[str, one_of("grpc", "http/protobuf")] = "grpc"
    #: Sampling ratio for traces that start in this process. Other traces follow the caller's sampling decision.
    sampling_ratio: Annotated[float, at_least(0, 1)] = 1.0
    #: Listen address for Prometheus scrapes, without TLS. If empty, the endpoint is disabled.
    prometheus_address: Address = ""
    #: Remote addresses or networks that may scrape metrics. If empty, `prometheus_address` must be a loopback address.
    prometheus_allowed_networks: Annotated[
        tuple[Annotated[str, Rule("an IP address, or a network such as 10.0.0.0/8", _is_network)], ...], max_entries(64)
    ] = ()
    #: Service name in traces and metrics. Defaults to the name of the binary.
    service_name: str = ""
    #: Additional OpenTelemetry resource attributes.
    resource_attributes: Annotated[
        tuple[Annotated[str, Rule("NAME=VALUE", lambda pair: pair.find("=") > 0)], ...], max_entries(64)
    ] = ()
    #: Interval between metric exports, in seconds. Gauges are sampled at the same interval.
    interval_s: Annotated[float, at_least(0.1, 3600)] = 15.0
    #: Disk space for unsent telemetry, split equally between spans and metrics. When it is full, the oldest data is
    #: dropped. If 0, only a small in-memory buffer is used.
    buffer_mib: Annotated[float, at_least(0, 1024)] = 64.0

    def __post_init__(self) -> None:
        """Raises `ValueError` if metrics would be exposed beyond loopback without an allowlist."""
        address = self.prometheus_address
        if address and not (is_loopback(parse_host(address)) or self.prometheus_allowed_networks):
            raise ValueError(
                f"prometheus_address is {address!r}, but must be a loopback address, because the "
                "listener does not use TLS; to allow remote scrapes, set "
                "telemetry.prometheus_allowed_networks"
            )

    @property
    def is_on(self) -> bool:
        """Whether any telemetry is exported."""
        return bool(self.endpoint or self.prometheus_address)
