"""The replicas of this controller: who they are, and what agents and children are told about them."""

from __future__ import annotations

from controller.features.replicas.api import ReplicaMethods
from controller.features.replicas.reconciler import ReplicaReconciler
from controller.replica.directory import ReplicaDirectory
from controller.rpc.host import Host
from souverix.v1 import replica_pb2


def install(host: Host) -> None:
    """Registers this replica, serves the list of all, and tells their addresses over the links."""
    directory = ReplicaDirectory(host.replica)
    host.run_always(directory)
    listeners = (host.node_links.links.advertise, host.links.advertise)
    reconciler = ReplicaReconciler(directory, listeners, bool(host.config.log.member_address))
    host.run_on_master(reconciler, needs_signing_key=False)
    host.serve(replica_pb2, ReplicaMethods(host.replica, directory))
