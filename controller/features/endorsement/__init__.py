"""The TPMs that domains know: lists of endorsement keys, and trusted makers."""

from __future__ import annotations

from controller.features.endorsement.api import EndorsementKeyMethods, TpmMakerMethods
from controller.rpc.host import Host
from souverix.v1 import endorsement_pb2


def install(host: Host) -> None:
    """Serves lists and makers."""
    keys = EndorsementKeyMethods(host.replica)
    host.on_stop(keys.stop)
    host.serve(endorsement_pb2, keys, TpmMakerMethods(host.replica))
