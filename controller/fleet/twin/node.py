"""Builds the `Node` API resource, which is the node's digital twin. Drift is computed in `drift.py`.

All values are read through `StateView`, so the result of a dry run can be shown too.
"""

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from controller.fleet.attestation.record import evaluate_integrity, get_recorded_integrity
from controller.fleet.held_reports import select_latest_report
from controller.fleet.lifecycle.updates import display_lifecycle
from controller.fleet.provenance import build_apply_status
from controller.fleet.state_view import (
    NodePlacement,
    StateView,
    Winners,
    compute_resource_etag,
    exists,
    find_conflicted_aspects,
    find_node_placement,
    get_authority_table,
    get_effective_ms,
    get_siblings_by_key,
    is_unconfirmed,
    optional_ms,
    select_winners,
    set_duration,
    set_time,
    updated_ms,
)
from controller.fleet.supply.hardware import REPORTED_FIELDS
from controller.fleet.twin.component_views import reported_version
from controller.fleet.twin.connectivity import (
    fill_current_link,
    fill_recorded_link,
    get_mode_since_ms,
    get_reported_until_ms,
    unchanged_until_ms,
)
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.last_known import fill_last_known_time
from federation.events.aspects import (
    AGENT_KEY,
    ATTESTATION,
    DECLARED,
    DESIRED_STATE,
    DRIFT_WAIVER,
    DROPPED_REPORTS,
    EXISTENCE,
    INVENTORY,
    LIFECYCLE,
    LINK_STATE,
    NODE_SBOM,
    NODE_SPEC,
    PLACEMENT,
    RECONNECT_INCIDENT,
    TRUST_CHAIN,
)
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.events.invalid_values import MAX_DURATION_SECONDS
from federation.events.merge import Siblings
from federation.fields.values import is_concurrent
from federation.state.state import FederationState
from federation.state.table import Aspects
from souverix.internal.v1 import aspect_pb2, records_pb2
from souverix.v1 import attestation_pb2, authority_pb2, node_pb2

#: How long dropped reports stay in the attention queue, so that an operator sees them the next day. The counts then
#: reset.
DROPPED_REPORTS_WINDOW_S = 86_400.0


def fill_attestation(node: node_pb2.Node, winners: Winners, now_ms: int) -> None:
    """Populates `trust.runtime_attestation`, unless the node has never been attested."""
    write = winners.get(ATTESTATION)
    if write is None:
        return
    stored_attestation: attestation_pb2.NodeAttestation = write.body()
    state = evaluate_integrity(stored_attestation, now_ms)
    attestation = node.trust.runtime_attestation
    attestation.integrity_state = int(state)  # type: ignore[assignment]
    attestation.reason = stored_attestation.reason if state is get_recorded_integrity(stored_attestation) else "TOO_OLD"
    attestation.transition_time.CopyFrom(
        stored_attestation.transition_time
        if state is get_recorded_integrity(stored_attestation)
        else stored_attestation.expire_time
    )
    for field in ("initial_time", "last_verified_time", "expire_time"):
        if stored_attestation.HasField(field):
            getattr(attestation, field).CopyFrom(getattr(stored_attestation, field))
    attestation.failed_registers.extend(finding.register for finding in stored_attestation.findings)


def fill_authority(
    view: authority_pb2.AuthorityView, state_view: StateView, domain: str, desired_state_write: Write | None = None
) -> None:
    """Populates `view` from a domain's authority record, if this controller has the record.

    `desired_state_write` is the winning desired-state write. Its time is included if the master-of-record wrote it.
    """
    table = get_authority_table(state_view)
    record = table.records.get(domain)
    if record is None:
        return
    view.level = record.level
    view.master_of_record = record.master_of_record
    view.controller_ids.extend(table.controllers_on_path(domain))
    view.domain = domain
    view.term.extend(table.get_term(domain))
    if desired_state_write is not None and not desired_state_write.unconfirmed:
        key = Key(domain, desired_state_write.subject, desired_state_write.aspect)
        set_time(view.last_authoritative_update_time, get_effective_ms(state_view, key, desired_state_write))


def fill_supply_chain(node: node_pb2.Node, winners: Winners) -> None:
    """Populates `supply_chain` and `trust.sbom_lineage`. The node's declared and reported state must already be
    populated.
    """
    if node.spec.HasField("hardware"):
        node.supply_chain.hardware.CopyFrom(node.spec.hardware)
        names = (field.name for field, _ in node.spec.hardware.ListFields())
        if declared := ", ".join(name for name in names if name not in REPORTED_FIELDS):
            node.supply_chain.hardware_caveat = f"declared but not verified: {declared}"
    write = winners.get(NODE_SBOM)
    if write is None:
        return
    lineage: records_pb2.NodeSbom = write.body()
    for version in (*lineage.versions, *lineage.releases):
        node.trust.sbom_lineage.add(
            component=version.component or node.id, version=version.software_version, sbom_hash=version.digest
        )
    if lineage.versions:
        node.supply_chain.software.sbom_hash = lineage.versions[0].digest
        node.supply_chain.software.sbom_ref = f"cyclonedx:{lineage.versions[0].digest}"


#: Aspects that clients write. The etag covers these.
WRITABLE_ASPECTS: tuple[Aspect, ...] = (EXISTENCE, PLACEMENT, NODE_SPEC, DESIRED_STATE, LIFECYCLE, DRIFT_WAIVER)

#: Aspects that a controller may write on behalf of the master-of-record. Such writes are marked as unconfirmed.
DECLARED_ASPECTS: tuple[Aspect, ...] = (NODE_SPEC, DESIRED_STATE, DRIFT_WAIVER)

#: Aspects that only record history. Read models and watches ignore them.
HISTORY_ASPECTS = tuple(aspect for aspect in DECLARED if aspect.options.history == aspect_pb2.HISTORY_ONLY)

#: All aspects that make up a `Node`, starting with the aspects that the etag covers.
NODE_ASPECTS = WRITABLE_ASPECTS + tuple(
    aspect
    for aspect in DECLARED
    if aspect.options.owner == aspect_pb2.OWNER_NODE and aspect not in (*WRITABLE_ASPECTS, *HISTORY_ASPECTS)
)

#: Aspects that are copied unchanged into the `Node` field of the same name.
_COPIED_ASPECTS: tuple[Aspect, ...] = (INVENTORY, LIFECYCLE, AGENT_KEY, RECONNECT_INCIDENT, DROPPED_REPORTS)


class LocatedNode(NamedTuple):
    """An existing node and its home domain."""

    subject: str
    placement: NodePlacement

    @property
    def node_id(self) -> str:
        """The node ID, without the "nodes/" prefix."""
        return self.subject.partition("/")[2]


def find_node(state_view: StateView, subject: str, within: str = "") -> LocatedNode | None:
    """Looks up a node, or returns None if it is deleted or unknown.

    If several nodes share the ID, a node in the subtree of the domain `within` is preferred.
    """
    placement = find_node_placement(state_view, subject, within)
    if placement is None or not exists(state_view, placement.domain, subject):
        return None
    return LocatedNode(subject, placement)


def compute_node_etag(state_view: StateView, domain: str, subject: str) -> str:
    """Returns a node's etag, which changes with every client write to the node."""
    return compute_resource_etag(state_view, get_siblings_by_key(state_view, domain, subject, WRITABLE_ASPECTS))


def compose_node(state_view: StateView, located_node: LocatedNode, freshness: Freshness) -> node_pb2.Node:
    """Builds a node's twin from the records in its home domain."""
    node = node_pb2.Node()
    fill_node(node, state_view, located_node, freshness)
    return node


def fill_node(node: node_pb2.Node, state_view: StateView, located_node: LocatedNode, freshness: Freshness) -> None:
    """Fills the empty message `node` with the twin of `located_node`, using `freshness` for time-dependent fields."""
    values = get_siblings_by_key(state_view, located_node.placement.domain, located_node.subject, NODE_ASPECTS)
    winners = select_winners(state_view, values)
    fill_stored_fields(node, state_view, located_node, values, winners)
    fill_dynamic_fields(node, state_view, winners, freshness)


def fill_stored_fields(
    node: node_pb2.Node,
    state_view: StateView,
    located_node: LocatedNode,
    values: Sequence[tuple[Key, Siblings]],
    winners: Winners,
) -> None:
    """Populates the fields that depend only on the node's own events.

    The result can be cached, unless an aspect has concurrent values.

    Args:
        node: The empty message to populate.
        state_view: The replicated state.
        located_node: The node's subject and home domain.
        values: The concurrent values of each aspect, in `NODE_ASPECTS` order.
        winners: The winning write of each aspect.
    """
    node.name = located_node.subject
    node.id = located_node.node_id
    node.domain = located_node.placement.domain
    node.etag = compute_resource_etag(state_view, values[: len(WRITABLE_ASPECTS)])
    node.placement_epoch = located_node.placement.epoch
    conflicted_aspects = find_conflicted_aspects(state_view, values)
    if located_node.placement.disputed and PLACEMENT not in conflicted_aspects:
        conflicted_aspects.append(PLACEMENT)
    node.conflicted_aspects.extend(conflicted_aspects)
    if apply_status := build_apply_status(state_view, values[: len(WRITABLE_ASPECTS)]):
        node.apply_status.CopyFrom(apply_status)
    _fill_declared(node, winners)
    _fill_reported(node, state_view, winners)
    fill_recorded_link(node, winners)
    fill_supply_chain(node, winners)
    _fill_times(node, state_view, located_node, winners)


def fill_dynamic_fields(node: node_pb2.Node, state_view: StateView, winners: Winners, freshness: Freshness) -> None:
    """Populates the fields that depend on the current time, the domain tree, link states or write confirmations.

    `node` must already have been populated by `fill_stored_fields` with the same `winners`.
    """
    node.unconfirmed = has_unconfirmed_writes(state_view, node.domain, winners)
    as_of_ms = freshness.as_of_ms(node.domain)
    if as_of_ms is not None:
        set_time(node.as_of_time, as_of_ms)
    node.restricted_data.extend(freshness.restricted_data(node.domain))
    fill_attestation(node, winners, freshness.now_ms)
    if (link_write := winners.get(LINK_STATE)) is not None:
        mode_since_ms = get_mode_since_ms(state_view, Key(node.domain, node.name, LINK_STATE), link_write)
        fill_current_link(node, mode_since_ms, freshness)
    _fill_last_contact(node, state_view, winners, freshness)
    fill_authority(node.authority, state_view, node.domain, winners.get(DESIRED_STATE))


def _fill_last_contact(node: node_pb2.Node, state_view: StateView, winners: Winners, freshness: Freshness) -> None:
    """Advances a node's heartbeat time and uptime to its last known contact, and dates its report and gauges.

    The reported values go stale, because a change in these fields alone does not trigger a new report.
    """
    report = select_latest_report(state_view, winners)
    if report is None:
        return
    runtime = node.actual_state.runtime
    report_ms = get_effective_ms(state_view, Key(node.domain, node.name, report.aspect), report)
    # A report can have waited in a backlog, and a node's clock can be ahead. The earlier time is safe in both cases.
    measured_ms = optional_ms(node.actual_state, "report_time")
    set_time(node.gauge_time, report_ms if measured_ms is None else min(report_ms, measured_ms))
    connectivity = node.connectivity
    link = connectivity.last_known if connectivity.HasField("last_known") else connectivity.link
    fill_last_known_time(node, unchanged_until_ms(link, report_ms), report_ms, freshness)
    if connectivity.HasField("last_seen_time"):
        runtime.last_heartbeat_time.CopyFrom(connectivity.last_seen_time)
    elif link.last_seen_time.ToMilliseconds() > report_ms:
        runtime.last_heartbeat_time.CopyFrom(link.last_seen_time)
    contact_ms = runtime.last_heartbeat_time.ToMilliseconds()
    until_ms = min(get_reported_until_ms(node, report_ms, freshness), contact_ms)
    if runtime.HasField("uptime") and until_ms > report_ms:
        uptime_ms = max(0, runtime.uptime.ToMilliseconds()) + until_ms - report_ms
        set_duration(runtime.uptime, min(uptime_ms, MAX_DURATION_SECONDS * 1000))


def has_unconfirmed_writes(state_view: StateView, domain: str, winners: Winners) -> bool:
    """Returns whether any of a node's declared values awaits confirmation by the master-of-record."""
    # An explicit loop is faster than any(), and this runs for every node in a list.
    for aspect in DECLARED_ASPECTS:
        write = winners.get(aspect)
        if write is not None and write.unconfirmed and is_unconfirmed(state_view, domain, write):
            return True
    return False


def _fill_declared(node: node_pb2.Node, winners: Winners) -> None:
    spec, desired_write = winners.get(NODE_SPEC), winners.get(DESIRED_STATE)
    if spec is not None:
        node.spec.CopyFrom(spec.body())
    if desired_write is not None:
        desired = desired_write.body()
        # Omit an empty desired state, which declares nothing. An empty spec is still meaningful.
        if desired.ByteSize():
            node.desired_state.CopyFrom(desired)
    waiver_write = winners.get(DRIFT_WAIVER)
    if waiver_write is not None:
        node.drift_waivers.extend(waiver_write.body().waivers)


def _fill_reported(node: node_pb2.Node, state_view: StateView, winners: Winners) -> None:
    for aspect in _COPIED_ASPECTS:
        winner = winners.get(aspect)
        if winner is not None:
            getattr(node, aspect).CopyFrom(winner.body())
    report = select_latest_report(state_view, winners)
    if report is not None:
        actual = node.actual_state
        actual.CopyFrom(report.body())
        actual.reported_version = reported_version(node.spec.component_type, actual)
    if node.actual_state.HasField("last_known_good"):
        node.actual_state.ClearField("last_known_good")
    if recorded_phase := node.lifecycle.phase:
        node.lifecycle.CopyFrom(display_lifecycle(node.lifecycle, node.actual_state))
        node.lifecycle.recorded_phase = recorded_phase
    trust_chain = winners.get(TRUST_CHAIN)
    if trust_chain is not None:
        node.trust.certificate_chain.extend(trust_chain.body().certificates)
    inventory = winners.get(INVENTORY)
    if inventory is not None:
        node.observations.last_snapshot_ref = observation_id(inventory)
    if report is not None:
        node.observations.last_event_ref = observation_id(report)


def _fill_times(node: node_pb2.Node, state_view: StateView, located_node: LocatedNode, winners: Winners) -> None:
    existence = winners.get(EXISTENCE)
    if existence is not None:
        body = existence.body()
        if body.HasField("time"):
            node.create_time.CopyFrom(body.time)
    if winners:
        set_time(node.update_time, updated_ms(state_view, located_node.placement.domain, located_node.subject, winners))


def observation_id(write: Write) -> str:
    """Returns the ID of the observation in a write. The ID is the same on every controller."""
    return f"{write.origin.controller}.{write.origin.incarnation}.{write.aspect}.{write.sequence}"


#: Size of the LRU node cache: about 40 list pages. An entry takes about 5 KB, including its events.
NODE_CACHE_SIZE = 4_096


class _CachedNode(NamedTuple):
    """A partially built twin, with the home domain and aspect values that it was built from."""

    located_node: LocatedNode
    aspects: Aspects
    partial_node: node_pb2.Node
    winners: Winners
    report: Write[node_pb2.ActualState] | None


class NodeCache:
    """An LRU cache of node twins for one `FederationState`."""

    def __init__(self) -> None:
        self._nodes: OrderedDict[str, _CachedNode] = OrderedDict()

    def fill(
        self, node: node_pb2.Node, state: FederationState, located_node: LocatedNode, freshness: Freshness
    ) -> None:
        """Populates `node` like `fill_node`, reusing the cached fields if the node is unchanged in the committed
        `state`.
        """
        aspects = state.table.get_if_hot(located_node.placement.domain, located_node.subject)
        cached_node = self._nodes.get(located_node.subject)
        if (
            cached_node is None
            or cached_node.located_node != located_node
            or cached_node.aspects != aspects
            # A revocation invalidates a held report without any write to the node.
            or cached_node.report is not select_latest_report(state, cached_node.winners)
        ):
            if aspects is None or located_node.placement.disputed or any(map(is_concurrent, aspects.values())):
                # The winner among concurrent values depends on the current authority records, so do not cache the
                # result.
                fill_node(node, state, located_node, freshness)
                return
            cached_node = self._compose(state, located_node, aspects)
        self._nodes.move_to_end(located_node.subject)
        node.MergeFrom(cached_node.partial_node)
        fill_dynamic_fields(node, state, cached_node.winners, freshness)

    def _compose(self, state: FederationState, located_node: LocatedNode, aspects: Aspects) -> _CachedNode:
        values = get_siblings_by_key(state, located_node.placement.domain, located_node.subject, NODE_ASPECTS)
        winners, partial_node = select_winners(state, values), node_pb2.Node()
        fill_stored_fields(partial_node, state, located_node, values, winners)
        cached_node = self._nodes[located_node.subject] = _CachedNode(
            located_node, dict(aspects), partial_node, winners, select_latest_report(state, winners)
        )
        if len(self._nodes) > NODE_CACHE_SIZE:
            self._nodes.popitem(last=False)
        return cached_node
