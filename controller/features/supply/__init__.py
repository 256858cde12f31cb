"""Software supply chain: artifacts, payloads, SBOMs and supply policies."""

from controller.features.supply.api import SupplyQueries
from controller.features.supply.artifacts import ArtifactMethods, DocumentUploads, SupplyPolicyMethods
from controller.features.supply.content_owners import ContentOwners
from controller.features.supply.content_tracker import ContentTracker
from controller.features.supply.image_chain import ImageChainVerifier
from controller.features.supply.payloads import PayloadMethods
from controller.features.supply.sboms.api import SbomQueries
from controller.features.supply.sboms.index import LiveSboms
from controller.features.supply.verifier import ArtifactVerifier
from controller.rpc.host import Host
from souverix.agent.v1 import delta_pb2
from souverix.internal.v1 import payload_owners_pb2
from souverix.v1 import artifact_pb2, payload_pb2


def install(host: Host) -> None:
    """Serves artifacts and payloads, verifies artifacts, and indexes SBOMs."""
    replica, blobs = host.replica, host.blobs
    host.before_serving(ContentOwners(replica, blobs).start)
    images = ImageChainVerifier(replica, host.payloads, host.payload_rights)
    verifier = ArtifactVerifier(replica, blobs, images)
    host.run_on_leader(verifier)
    tracker = ContentTracker(replica, host.payloads, host.payload_rights, blobs)
    host.run_on_leader(tracker)
    path = host.config.controller.data_dir / "sboms.sqlite"
    sboms = LiveSboms(replica, blobs, host.links.sboms, path)
    host.run_always(sboms)
    host.run_on_leader(sboms.lineage)
    host.serve(
        artifact_pb2,
        SupplyQueries(replica),
        SbomQueries(replica, sboms),
        SupplyPolicyMethods(replica),
        ArtifactMethods(replica, verifier, blobs.owners.uploaded),
        DocumentUploads(replica, blobs, tracker.recheck),
    )
    payloads = PayloadMethods(replica, host.payloads, host.payload_rights, blobs, tracker.recheck)
    host.serve(payload_pb2, payloads)
    host.serve(delta_pb2, payloads, machines_only=True)
    host.serve(payload_owners_pb2, payloads, machines_only=True)
