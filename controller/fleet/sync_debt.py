"""Counts the changes that a node has yet to apply. The counts are derived from the node's drift."""

from typing import NamedTuple

from controller.fleet.drift_waivers import CONFIGURATION_FIELD, POLICY_FIELD, UPDATER_FIELD, VERSION_FIELD
from controller.fleet.supply.config_files import FILES_FIELD
from controller.fleet.twin.compliance import find_field_sources, is_policy
from controller.fleet.twin.drift import NodeDrift
from souverix.v1 import node_pb2


class PendingUpdates(NamedTuple):
    """The update counts in `souverix.v1.SyncBacklog`."""

    versions: int = 0
    configurations: int = 0
    policies: int = 0

    def fill(self, node: node_pb2.Node) -> None:
        """Copies the counts into a node twin's sync debt."""
        if any(self):
            backlog = node.connectivity.sync_debt.backlog
            backlog.version_updates, backlog.config_updates, backlog.policy_updates = self


def pending_updates(drift: NodeDrift) -> PendingUpdates:
    """Counts the declared values that differ from, or are missing in, the node's last report."""
    pending_fields = {difference.field for difference in drift.objects}.union(drift.unknown)
    if not pending_fields:
        return PendingUpdates()
    desired_state = drift.node.desired
    fields = {difference.governed for difference in drift.objects}
    fields.update(field for field in desired_state.contributions if str(field) in pending_fields)
    versions = {component for name, component in fields if name in (VERSION_FIELD, UPDATER_FIELD)}
    configurations = {component_name for name, component_name in fields if name in (CONFIGURATION_FIELD, FILES_FIELD)}
    declared_fields = fields & desired_state.contributions.keys()
    # A node reports no policy until it has applied one, and also after a rollback. The policy then counts as pending if
    # any of its values is pending.
    is_policy_pending = POLICY_FIELD in pending_fields or (
        not drift.policy.actual_policy
        and any(is_policy(source) for field in declared_fields for source in find_field_sources(desired_state, field))
    )
    policy_count = int(is_policy_pending and bool(drift.policy.policy))
    return PendingUpdates(len(versions), len(configurations), policy_count)
