"""Plain channels to one known listener, for tests and tools. They connect lazily, and reconnect after a restart."""

from typing import Any

import grpc
import grpc.aio
from cryptography import x509

from souverix.dial.attempts import Options
from souverix.dial.dialer import Dialer, Unreachable, run_blocking
from souverix.trust.certificates import parse_der
from souverix.trust.channels import ClientTls

#: The timeout for fetching a certificate.
PROBE_TIMEOUT_S = 5.0


def open_channel(address: str, options: Options, tls: ClientTls | None) -> grpc.aio.Channel:
    """A channel for asyncio."""
    channel: grpc.aio.Channel = _open(grpc.aio, address, options, tls)
    return channel


def open_blocking_channel(address: str, options: Options, tls: ClientTls | None) -> grpc.Channel:
    """A channel for programs without an event loop."""
    channel: grpc.Channel = _open(grpc, address, options, tls)
    return channel


def served_certificate(address: str) -> x509.Certificate:
    """The unverified certificate of a listener. Raises `OSError`."""
    dialer = Dialer(is_blocking=True, environment={})
    try:
        return parse_der(run_blocking(dialer.fetch_certificate([address], None, PROBE_TIMEOUT_S))[1])
    except Unreachable as error:
        raise OSError(str(error)) from error


def _open(api: Any, address: str, options: Options, tls: ClientTls | None) -> Any:
    options = [*options, ("grpc.enable_http_proxy", 0)]
    if tls is None:
        return api.insecure_channel(address, options=list(options))
    name = [("grpc.ssl_target_name_override", tls.server_name)] if tls.server_name else []
    return api.secure_channel(address, tls.channel_credentials(), options=[*options, *name])
