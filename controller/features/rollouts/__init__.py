"""Rollouts, which deliver policy revisions and jobs to nodes in waves, within a disruption budget."""

from functools import partial

from controller.features.rollouts.api import RolloutMethods
from controller.features.rollouts.brake_reconciler import BrakeReconciler
from controller.features.rollouts.control import RolloutControl
from controller.features.rollouts.gauges import RolloutGauges
from controller.features.rollouts.graph_source import classify_nodes
from controller.features.rollouts.jobs import JobMethods
from controller.features.rollouts.merge_reconciler import MergeRevisionReconciler
from controller.features.rollouts.pending import find_turns, pending_rollouts
from controller.features.rollouts.prefetch import ReleasePrefetcher
from controller.features.rollouts.reconciler import RolloutReconciler
from controller.features.rollouts.reports import RolloutReports
from controller.rpc.graph_sources import RolloutSource
from controller.rpc.host import Host
from souverix.v1 import job_pb2, rollout_pb2


def install(host: Host) -> None:
    """Registers RolloutService and JobService, and runs the rollout engine on the leader."""
    replica = host.replica
    host.serve(rollout_pb2, RolloutMethods(replica), RolloutControl(replica), RolloutReports(replica))
    host.serve(job_pb2, JobMethods(replica))
    host.provide(RolloutSource(partial(classify_nodes, replica)))
    host.run_on_leader(RolloutReconciler(replica, host.links))
    host.run_on_leader(BrakeReconciler(replica))
    host.run_on_leader(MergeRevisionReconciler(replica))
    host.run_on_leader(ReleasePrefetcher(replica, host.node_links.link_manager, host.payloads))
    if replica.telemetry.is_on:
        gauges = RolloutGauges(replica)
        host.run_always(gauges)
        host.add_gauges(gauges.gauges)
    columns = replica.nodes.columns
    columns.pending_rollouts = partial(pending_rollouts, replica.state, columns)
    columns.find_turns = partial(find_turns, replica.state, columns)
