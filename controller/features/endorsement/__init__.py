"""The TPMs that domains know: lists of endorsement keys, and trusted manufacturers."""

from __future__ import annotations

from controller.features.endorsement.api import EndorsementKeyMethods, TpmManufacturerMethods
from controller.rpc.host import Host
from souverix.v1 import endorsement_pb2


def install(host: Host) -> None:
    """Serves lists and manufacturers."""
    keys = EndorsementKeyMethods(host.replica)
    host.on_stop(keys.stop)
    host.serve(endorsement_pb2, keys, TpmManufacturerMethods(host.replica))
