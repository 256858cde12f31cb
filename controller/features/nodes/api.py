"""The parts of NodeService."""

from __future__ import annotations

from controller.features.nodes.batches import NodeBatches
from controller.features.nodes.counts import NodeCounting
from controller.features.nodes.explanations import NodeExplanations
from controller.features.nodes.history import NodeHistory
from controller.features.nodes.lifecycle import NodeLifecycle
from controller.features.nodes.reads import NodeReads
from controller.features.nodes.reconnects import Reconnects
from controller.features.nodes.writes import NodeWrites
from controller.nodelink.link_manager import LinkManager
from controller.replica.blobs import ValueStore
from controller.replica.replica import Replica
from controller.rpc.blobs import BlobDownloads
from controller.rpc.services import Part


def node_service(replica: Replica, values: ValueStore, links: LinkManager) -> list[Part]:
    """Returns the parts of the service of one replica. `values` stores the blobs that nodes report."""
    return [
        NodeReads(replica),
        NodeCounting(replica),
        NodeWrites(replica),
        NodeBatches(replica),
        NodeLifecycle(replica),
        NodeHistory(replica),
        NodeExplanations(replica),
        BlobDownloads(replica, values),
        Reconnects(replica, links),
    ]
