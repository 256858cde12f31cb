"""Manages the TPMs that a domain trusts: endorsement key allowlists and manufacturer CAs."""

from controller.features.endorsement.api import EndorsementKeyMethods, TpmManufacturerMethods
from controller.rpc.host import Host
from souverix.v1 import endorsement_pb2


def install(host: Host) -> None:
    """Registers the endorsement key and TPM manufacturer RPCs."""
    keys = EndorsementKeyMethods(host.replica)
    host.on_stop(keys.stop)
    host.serve(endorsement_pb2, keys, TpmManufacturerMethods(host.replica))
