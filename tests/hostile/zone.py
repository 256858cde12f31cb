"""Creates a region and the files of its zone, for hostile input."""

import grpc

from controller.pki.signing import Ed25519Signer
from souverix.v1 import controller_pb2
from tools.benchmarks.partitioned_zone import REGION, ZONE, prepare_partitioned_zone, start_zone
from tools.lab.federation import LocalFederation
from tools.lab.stubs import Stub

#: Number of the zone's events: some of each lane, in one segment.
EVENTS = 120

#: Maximum duration of a call in seconds.
TIMEOUT_S = 30.0


def export_zone_bundle(federation: LocalFederation) -> bytes:
    """Returns a bundle with everything that the zone wrote while it was disconnected. The zone is stopped."""
    prepare_partitioned_zone(federation, EVENTS)
    start_zone(federation)
    request = controller_pb2.ExportBundleRequest(audience=federation.plan(REGION).controller)
    with grpc.insecure_channel(federation.address(ZONE)) as channel:
        replies = Stub(channel).ExportBundle(request, timeout=TIMEOUT_S)
        data = b"".join(reply.data for reply in replies)
    federation.processes[f"{ZONE}/r1"].stop()
    return data


def read_signing_key(federation: LocalFederation, domain: str) -> Ed25519Signer:
    """Returns the signing key of a domain's controller."""
    controller = federation.plan(domain).controller
    return Ed25519Signer.load(federation.directory / f"{controller}.pem")
