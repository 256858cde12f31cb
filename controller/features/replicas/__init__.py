"""High availability: replica membership, liveness, content replication, and address advertisement."""

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.local_log import is_shared
from controller.features.replicas.api import ReplicaMethods
from controller.features.replicas.availability import AvailabilityMonitor
from controller.features.replicas.content import ContentMethods
from controller.features.replicas.reconciler import ReplicaReconciler
from controller.features.replicas.replicator import ContentReplicator
from controller.fleet.attention.signals import AvailabilitySignal, ContentReplicationSignal
from controller.replica.directory import ReplicaDirectory
from controller.rpc.host import Host
from souverix.internal.v1 import content_pb2
from souverix.v1 import replica_pb2


def install(host: Host) -> None:
    """Registers this replica, and starts replica monitoring, content replication and address advertisement."""
    directory = ReplicaDirectory(host.replica)
    host.run_always(directory)
    listeners = (host.node_links.links.advertise, host.links.advertise)
    reconciler = ReplicaReconciler(directory, listeners, bool(host.config.log.member_address))
    host.run_on_leader(reconciler, needs_signing_key=False)
    content = ContentMethods(host.replica, host.blobs, host.payloads, host.links.feeds)
    host.serve(content_pb2, content, machines_only=True)
    availability = AvailabilityMonitor(host.replica, directory, host.signals)
    host.run_always(availability)
    host.signals.provide(AvailabilitySignal, availability.signals)
    host.add_gauges(availability.gauges)
    host.serve(replica_pb2, ReplicaMethods(host.replica, directory, content, availability))
    if is_shared(host.config):
        replicator = ContentReplicator(
            host.replica, directory, host.blobs, host.payloads, host.issuer, host.links.feeds
        )
        host.run_always(replicator)
        host.before_serving(replicator.discover_peers)
        host.signals.provide(ContentReplicationSignal, content.signals)
        host.replica.store.snapshots.set_source(replicator.offer_snapshots)
        if isinstance(host.replica.log, ArchivedLog):
            host.replica.log.set_segment_fetcher(replicator.fetch_segment)
