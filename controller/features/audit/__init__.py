"""Reads and verifies the audit log."""

from controller.features.audit.api import AuditService
from controller.rpc.host import Host
from souverix.v1 import audit_pb2


def install(host: Host) -> None:
    """Registers the audit service."""
    host.serve(audit_pb2, AuditService(host.replica))
