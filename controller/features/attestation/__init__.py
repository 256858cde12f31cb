"""Attestation policies, baselines and results."""

from controller.features.attestation.api import AttestationService
from controller.rpc.host import Host
from souverix.v1 import attestation_pb2


def install(host: Host) -> None:
    """Registers the attestation RPCs. Statements are verified separately, by `controller.nodelink`."""
    host.serve(attestation_pb2, AttestationService(host.replica))
