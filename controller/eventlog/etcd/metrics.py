"""Reads an etcd member's database size from its Prometheus metrics.

Some etcd releases answer the Status RPC only for the root role. The metrics are served on the client port too, and are
not subject to etcd's roles.
"""

import asyncio
import ssl
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from controller.eventlog.etcd.access import TlsFiles
from souverix.etcdrpc import etcdrpc_pb2 as pb

TIMEOUT_S = 2.0

#: A member's metrics take a few hundred kilobytes.
MAX_RESPONSE_BYTES = 4 * 1024 * 1024

_METRIC_BY_FIELD = {
    "dbSize": "etcd_mvcc_db_total_size_in_bytes",
    "dbSizeInUse": "etcd_mvcc_db_total_size_in_use_in_bytes",
    "dbSizeQuota": "etcd_server_quota_backend_bytes",
}


async def read_sizes(address: str, tls: TlsFiles | None) -> pb.StatusResponse | None:
    """Return a status with only the size fields, or None if the member at `address` does not serve them."""
    try:
        return await asyncio.to_thread(_read_sizes, address, tls)
    except OSError, HTTPException, KeyError, ValueError, OverflowError:
        return None


def _read_sizes(address: str, tls: TlsFiles | None) -> pb.StatusResponse | None:
    if tls is None:
        connection = HTTPConnection(address, timeout=TIMEOUT_S)
    else:
        connection = HTTPSConnection(address, timeout=TIMEOUT_S, context=_create_context(tls))
    try:
        connection.request("GET", "/metrics")
        response = connection.getresponse()
        text = response.read(MAX_RESPONSE_BYTES).decode()
    finally:
        connection.close()
    if response.status != HTTPStatus.OK:
        return None
    samples = dict(line.partition(" ")[::2] for line in text.splitlines())
    status = pb.StatusResponse()
    for field, metric in _METRIC_BY_FIELD.items():
        setattr(status, field, int(float(samples[metric])))
    return status


def _create_context(tls: TlsFiles) -> ssl.SSLContext:
    # The default context would reject certificates that the gRPC connection accepts, for lack of optional extensions.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(tls.ca_certificate)
    if tls.certificate:
        context.load_cert_chain(tls.certificate, tls.key)
    return context
