"""Moves nodes through their lifecycle: activation, maintenance, quarantine, decommissioning."""

from controller.features.lifecycle.decommissioning import DecommissionReconciler
from controller.features.lifecycle.maintenance import MaintenanceExpiry
from controller.features.lifecycle.quarantine import QuarantineReconciler
from controller.features.lifecycle.reconciler import LifecycleReconciler
from controller.rpc.host import Host


def install(host: Host) -> None:
    """Registers the lifecycle reconcilers, which run on the leader."""
    host.run_on_leader(MaintenanceExpiry(host.replica))
    host.run_on_leader(LifecycleReconciler(host.replica))
    host.run_on_leader(QuarantineReconciler(host.replica))
    host.run_on_leader(DecommissionReconciler(host.replica))
