"""Builds the BASIC node view from the read model's columns, which is several times faster than composing full nodes."""

from google.protobuf.field_mask_pb2 import FieldMask

from controller.fleet.state_view import set_time
from controller.fleet.twin.component_views import (
    PRIMARY_COMPONENT,
    ComponentVersions,
    fill_target_versions,
    reported_versions,
)
from controller.fleet.twin.connectivity import fill_current_mode
from controller.fleet.twin.field_masks import apply_read_mask_in_place
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.last_known import fill_last_known_time, is_report_current
from controller.readmodel.column_types import NEVER
from controller.readmodel.node_summary import NodeSummary
from souverix.v1 import node_pb2

#: The fields of the BASIC view, apart from the reported component versions. Keep in sync with `NODE_VIEW_BASIC` in
#: node.proto.
BASIC_FIELDS = FieldMask(
    paths=[
        *("name", "id", "domain", "as_of_time", "unconfirmed", "conflicted_aspects"),
        *("spec.kind", "lifecycle.phase", "drift.state", "drift.score", "drift.gauge_time"),
        *("actual_state.reported_version", "actual_state.runtime.health", "last_known_time"),
        "effective_desired_state.desired_state.target_version",
        "effective_desired_state.desired_state.components",
        *(
            f"connectivity.{link}.{field}"
            for link in ("link", "last_known")
            for field in ("mode", "last_seen_time", "return_time")
        ),
        *("connectivity.unreachable_since_time", "connectivity.last_seen_time"),
        *("connectivity.next_sync_time", "connectivity.return_eta"),
    ]
)


def reduce_to_basic_view(node: node_pb2.Node) -> None:
    """Reduces a node to the BASIC view, in place."""
    versions = reported_versions(node.spec.component_type, node.actual_state)
    apply_read_mask_in_place(BASIC_FIELDS, node)
    _fill_reported_versions(node.actual_state, versions)


def _fill_reported_versions(actual: node_pb2.ActualState, versions: ComponentVersions) -> None:
    for name, version in versions:
        if name == PRIMARY_COMPONENT:
            actual.reported_version = version
        else:
            actual.components.add(name=name, version=version)


def can_fill_basic_view(summary: NodeSummary, freshness: Freshness) -> bool:
    """Returns whether a node's summary has all its `BASIC_FIELDS`. Summaries lack conflicts and the gauge time."""
    needs_gauge_time = (
        summary.has_limits
        and summary.report_ms != NEVER
        and (
            not is_report_current(summary.unchanged_until_ms, summary.domain, freshness)
            or freshness.awaits_limit_ack(summary.domain)
        )
    )
    return not (summary.conflicted or needs_gauge_time)


def fill_basic_view(node: node_pb2.Node, node_id: str, summary: NodeSummary, freshness: Freshness) -> None:
    """Fills in a node's `BASIC_FIELDS` from its read model summary.

    Args:
        node: The empty message to fill.
        node_id: The ID of the node.
        summary: The node's summary, which must be up to date and satisfy `can_fill_basic_view`.
        freshness: How current this controller's data about each domain is.
    """
    node.name, node.id, node.domain = f"nodes/{node_id}", node_id, summary.domain
    node.unconfirmed = summary.unconfirmed
    if (as_of_ms := freshness.as_of_ms(summary.domain)) is not None:
        set_time(node.as_of_time, as_of_ms)
    node.spec.kind = summary.kind  # type: ignore[assignment]
    node.lifecycle.phase = summary.phase  # type: ignore[assignment]
    drift = node.drift
    drift.state, drift.score = summary.drift_state, summary.drift_score  # type: ignore[assignment]
    fill_target_versions(node, summary.target_versions)
    if summary.report_ms != NEVER:
        actual = node.actual_state
        _fill_reported_versions(actual, summary.release[0])
        actual.runtime.health = summary.health  # type: ignore[assignment]
    if summary.mode_since_ms != NEVER:
        link = node.connectivity.link
        link.mode = summary.mode  # type: ignore[assignment]
        if summary.last_seen_ms != NEVER:
            set_time(link.last_seen_time, summary.last_seen_ms)
        if summary.return_ms != NEVER:
            set_time(link.return_time, summary.return_ms)
        fill_current_mode(node, summary.mode_since_ms, freshness)
    if summary.report_ms != NEVER:
        fill_last_known_time(node, summary.unchanged_until_ms, summary.report_ms, freshness)
