"""Counts the changes that wait for a node. They follow from its drift, whoever has declared them."""

from __future__ import annotations

from typing import NamedTuple

from controller.fleet.twin.compliance import is_policy, sources_of
from controller.fleet.twin.configuration_drift import FieldDifference
from controller.fleet.twin.drift import NodeDrift
from controller.fleet.twin.drift_waivers import CONFIGURATION_FIELD, POLICY_FIELD
from souverix.v1 import node_pb2


class PendingUpdates(NamedTuple):
    """The changes in `souverix.v1.SyncBacklog`."""

    versions: int = 0
    configurations: int = 0
    policies: int = 0

    def fill(self, node: node_pb2.Node) -> None:
        """Enters them in the sync debt of a twin."""
        if any(self):
            backlog = node.connectivity.sync_debt.backlog
            backlog.version_updates, backlog.config_updates, backlog.policy_updates = self


def pending_updates(drift: NodeDrift) -> PendingUpdates:
    """Returns what is declared for a node, and differs from its last report or is missing there."""
    effective = drift.effective
    lacking = {
        CONFIGURATION_FIELD if isinstance(each.detail, FieldDifference) else each.field
        for each in drift.objects
    }.union(drift.unknown)
    if not lacking:
        return PendingUpdates()
    fields = [field for field in effective.steps if str(field) in lacking]
    versions = {field.component for field in fields if field.name != CONFIGURATION_FIELD}
    configurations = {field.component for field in fields if field.name == CONFIGURATION_FIELD}
    for name, component in drift.files.items():
        if name in lacking:
            configurations.add(component if component in effective.desired.components else "")
    # A node names no policy before its first one, and after a rollback. Then the policy waits if its content does.
    lacks_policy = POLICY_FIELD in lacking or (
        not drift.policy.actual_policy
        and any(is_policy(source) for field in fields for source in sources_of(effective, field))
    )
    policies = int(lacks_policy and bool(drift.policy.policy))
    return PendingUpdates(len(versions), len(configurations), policies)
