"""Counts the changes that wait for a node. They follow from its drift, whoever has declared them."""

from __future__ import annotations

from typing import NamedTuple

from controller.fleet.drift_waivers import (
    CONFIGURATION_FIELD,
    POLICY_FIELD,
    UPDATER_FIELD,
    VERSION_FIELD,
)
from controller.fleet.supply.config_files import FILES_FIELD
from controller.fleet.twin.compliance import is_policy, sources_of
from controller.fleet.twin.drift import NodeDrift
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
    lacking = {each.field for each in drift.objects}.union(drift.unknown)
    if not lacking:
        return PendingUpdates()
    effective = drift.node.desired
    fields = {each.governed for each in drift.objects}
    fields.update(field for field in effective.contributions if str(field) in lacking)
    versions = {component for name, component in fields if name in (VERSION_FIELD, UPDATER_FIELD)}
    configurations = {c for name, c in fields if name in (CONFIGURATION_FIELD, FILES_FIELD)}
    declared = fields & effective.contributions.keys()
    # A node names no policy before its first one, and after a rollback. Then the policy waits if its content does.
    lacks_policy = POLICY_FIELD in lacking or (
        not drift.policy.actual_policy
        and any(is_policy(source) for field in declared for source in sources_of(effective, field))
    )
    policies = int(lacks_policy and bool(drift.policy.policy))
    return PendingUpdates(len(versions), len(configurations), policies)
