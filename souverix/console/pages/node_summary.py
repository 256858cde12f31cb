"""The summary at the top of the node page: what the node runs, what went wrong, and which declarations decide."""

from collections import defaultdict
from typing import NamedTuple

from souverix.client.software import declared_versions
from souverix.console.pages.comparison import field_label
from souverix.known_good import OPEN_UPDATE_STATES, started_updates
from souverix.v1 import node_pb2

#: How long a failed update stays in the summary if another update has followed it.
RECENT_FAILURE_S = 24 * 3600

_ACTIVE_STATES = OPEN_UPDATE_STATES | {node_pb2.UPDATE_STATE_STAGING}

_FAILURE_OUTCOMES = {
    node_pb2.UPDATE_STATE_ROLLING_BACK: "started to roll back",
    node_pb2.UPDATE_STATE_ROLLED_BACK: "was rolled back",
    node_pb2.UPDATE_STATE_STUCK: "failed and could not be rolled back",
    node_pb2.UPDATE_STATE_FAILED: "failed before anything changed",
}


class ComponentVersion(NamedTuple):
    """A component's reported and desired versions, either of which can be empty."""

    name: str
    actual: str
    desired: str
    active_update: node_pb2.ComponentUpdate | None


class FailedUpdate(NamedTuple):
    """An update that was rolled back or could not be applied."""

    #: For example, "The update of till from 1.0 to 2.0 was rolled back".
    headline: str
    update: node_pb2.ComponentUpdate
    #: Whether another update of the component has started since.
    is_superseded: bool


def list_versions(node: node_pb2.Node) -> list[ComponentVersion]:
    """Returns the components that have a version, should have one, or are being updated."""
    desired = declared_versions(node.effective_desired_state.desired_state)
    reported = {component.name: component for component in node.actual_state.components}
    rows = []
    for name in sorted({*desired, *reported}):
        component = reported.get(name, node_pb2.ComponentState())
        active = (update for update in component.updates if update.state in _ACTIVE_STATES)
        rows.append(ComponentVersion(name, component.version, desired.get(name, ""), next(active, None)))
    return [row for row in rows if row.actual or row.desired or row.active_update]


def is_policy_stale(node: node_pb2.Node) -> bool:
    """Returns whether a node reports a superseded version of the policy that it should follow.

    Only then is `PolicyDrift.stale_by` a staleness. A node can also violate its current policy, or have just been
    assigned to an old one.
    """
    drift = node.drift.policy_drift
    return (
        drift.actual_policy == drift.policy
        and bool(drift.actual_version and drift.policy_version)
        and drift.actual_version != drift.policy_version
    )


def list_failed_updates(node: node_pb2.Node, now_s: float) -> list[FailedUpdate]:
    """Returns each component's last failed update, if it is recent or no other update has followed it."""
    failures = []
    for component in node.actual_state.components:
        for index, update in enumerate(started_updates(component)):
            is_relevant = index == 0 or now_s - update.update_time.seconds < RECENT_FAILURE_S
            if is_relevant and (outcome := _FAILURE_OUTCOMES.get(update.state)):
                headline = f"The {_describe_change(component.name, update)} {outcome}"
                failures.append(FailedUpdate(headline, update, is_superseded=index > 0))
                break
    return failures


def _describe_change(component: str, update: node_pb2.ComponentUpdate) -> str:
    if update.version in ("", update.previous_version):
        return f"{'configuration change' if update.config_hash else 'update'} of {component}"
    if not update.previous_version:
        return f"installation of {component} {update.version}"
    return f"update of {component} from {update.previous_version} to {update.version}"


def group_fields_by_source(node: node_pb2.Node) -> dict[str, list[str]]:
    """Maps the name of each deciding policy, or of the node for its own override, to the labels of its fields.

    Versions come first, and so do the sources that decide them.
    """
    sources = node.effective_desired_state.decided_by
    fields = defaultdict(list)
    for path in sorted(sources, key=lambda path: (not path.endswith(".target_version"), path)):
        fields[sources[path]].append(field_label(path))
    return dict(fields)
