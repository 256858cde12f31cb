"""Reads, writes and watches nodes."""

from controller.features.nodes.batches import NodeBatches
from controller.features.nodes.counts import NodeCounting
from controller.features.nodes.events import FleetEvents
from controller.features.nodes.explanations import NodeExplanations
from controller.features.nodes.late_writes import LateWriteReconciler
from controller.features.nodes.lifecycle import NodeLifecycle
from controller.features.nodes.reads import NodeReads
from controller.features.nodes.reconnects import Reconnects
from controller.features.nodes.writes import NodeWrites
from controller.rpc.blobs import BlobDownloads
from controller.rpc.host import Host
from souverix.v1 import node_pb2


def install(host: Host) -> None:
    """Registers NodeService, and the reconciler that copies late writes to a moved node's new domain."""
    replica = host.replica
    host.serve(
        node_pb2,
        NodeReads(replica),
        NodeCounting(replica),
        NodeWrites(replica),
        NodeBatches(host),
        NodeLifecycle(replica),
        FleetEvents(replica),
        NodeExplanations(replica),
        BlobDownloads(replica, host.blobs),
        Reconnects(replica, host.node_links.link_manager),
    )
    host.run_on_leader(LateWriteReconciler(replica))
