"""The policies, baselines and results of attestation."""

from __future__ import annotations

from controller.features.attestation.api import AttestationService
from controller.rpc.host import Host
from souverix.v1 import attestation_pb2


def install(host: Host) -> None:
    """Serves attestation. The links of nodes check their statements."""
    host.serve(attestation_pb2, AttestationService(host.replica))
