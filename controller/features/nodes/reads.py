"""RPCs that get, list and watch nodes.

See `writes`, `batches` and `lifecycle` for node writes, and `history` for a node's events.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, cached_property
from itertools import chain, compress
from typing import Any

import numpy as np

from controller.auth.authorizer import DomainVisibility
from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.features.nodes.aged_nodes import ROWS_PER_SLICE, AgedNodes
from controller.features.nodes.basic_view import can_fill_basic_view, fill_basic_view, reduce_to_basic_view
from controller.features.nodes.causes import sources_by_path
from controller.features.nodes.clusters import ClusterMembers, find_cluster_members
from controller.features.nodes.wait_search import WaitSearch
from controller.features.nodes.waits import NodeWaits
from controller.features.nodes.watched_reachability import WatchedReachability
from controller.fleet.assignment.record import describe_steps
from controller.fleet.assignment.resolution import resolve_approved_release
from controller.fleet.desired.effective import get_declared_versions, get_policy_to_follow
from controller.fleet.domain_rules import path_to
from controller.fleet.enrollment.hardware import ENTRIES, MANUFACTURERS
from controller.fleet.enrollment.trust_chain import fill_trust_chain
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger, allowed_transitions, get_lifecycle_stage
from controller.fleet.revisions.history import HISTORY_COLLECTIONS, histories_on_path
from controller.fleet.rollouts.exceptions import EXCEPTIONS
from controller.fleet.state_view import StateView, find_node_placement, set_duration, set_time
from controller.fleet.supply.hardware import check_hardware
from controller.fleet.sync_debt import PendingUpdates, pending_updates
from controller.fleet.trust_score import AGE_CONCERNS, build_trust_message, fill_trust
from controller.fleet.twin.compliance import Compliance
from controller.fleet.twin.component_views import fill_target_versions, target_versions
from controller.fleet.twin.connectivity import explain_unknown, get_reported_until_ms, synced_ms
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.field_masks import apply_read_mask, apply_read_mask_in_place, check_mask
from controller.fleet.twin.fields import parse_resource_id
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.last_known import fill_drift_gauge_time
from controller.fleet.twin.node import HISTORY_ASPECTS, LocatedNode, NodeCache, compose_node, fill_node, find_node
from controller.fleet.twin.supply_chain import fill_artifacts
from controller.fleet.twin.updates import fill_last_known_good, fill_update_history
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import Column, Rows
from controller.readmodel.drift_cache import UNCACHEABLE, UNKNOWN_FIELDS
from controller.readmodel.filter import Mask, all_of, compile_filter, compile_possible_matches, reads_waits
from controller.readmodel.filter_checks import check_filter_values
from controller.readmodel.live_columns import ViewFreshness
from controller.readmodel.node_summary import NodeSummary
from controller.readmodel.ordering import build_cursor, next_rows, parse_order, read_cursor
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from controller.replica.node_rules import get_current_freshness, require_node
from controller.replica.replica import Replica
from controller.rpc.history import compute_past_freshness, parse_as_of_time_ms, read_past_columns, read_past_nodes
from controller.rpc.missed_writes import MissedWrites
from controller.rpc.paging import PageBudget, parse_page
from controller.rpc.scopes import DomainScope
from controller.rpc.services import ServicePart
from controller.rpc.watch_backlog import ItemGroup
from controller.rpc.watches import SharedInputs, Watch, to_watch_response
from controller.scheduling.sliced_scan import SLICE_SIZE, iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import (
    ACTUAL_STATE,
    AUTHORITY,
    DOMAIN_SPEC,
    DRIFT_WAIVER,
    EXISTENCE,
    LIFECYCLE,
    LOCAL_EVENT,
    SUPPLY_POLICY,
)
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.name_collisions import collision_key
from federation.state.scan import StateScan
from souverix.v1 import node_pb2, reads_pb2
from souverix.v1.drift_pb2 import DRIFT_STATE_DRIFTING, NodeWait

#: A page ends after the gate has examined about this many nodes, even if few of them have matched the filter.
MAX_EXAMINED_PER_PAGE = 2048

#: A function that fills an empty Node message from the node's records, like `fill_node`.
NodeFiller = Callable[[node_pb2.Node, Any, LocatedNode, Freshness], None]

#: The collections that can change trust scores without a write to the nodes.
_TRUST_COLLECTIONS = ("artifacts", "releases", "revocations", ENTRIES, MANUFACTURERS)

#: The collections from which a node's drift, target versions, authority and key storage are computed.
_INPUT_COLLECTIONS = (*HISTORY_COLLECTIONS, EXCEPTIONS, "domains", *_TRUST_COLLECTIONS)


class NodeReads(ServicePart):
    """Implements GetNode, ListNodes and WatchNodes."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._node_cache = NodeCache()
        self._aged_nodes = AgedNodes(replica)

    async def get_node(self, request: node_pb2.GetNodeRequest, caller: Caller) -> node_pb2.GetNodeResponse:
        """Returns a node. Supports point-in-time queries with `as_of_time`."""
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        check_mask(request.read_mask, node_pb2.Node, "read_mask")
        state_view: StateView = self._replica.state
        freshness = get_current_freshness(self._replica)
        if request.HasField("as_of_time"):
            time_ms = parse_as_of_time_ms(request)
            state_view = await read_past_nodes(self._replica, [subject], time_ms)
            freshness = compute_past_freshness(self._replica, state_view, time_ms)
            if (past_home := find_node_placement(state_view, subject)) is not None:
                self._replica.authorizer.check_domain(method_for_request(request), caller, past_home.domain)
        with_drift = _needs_drift(request.read_mask)
        index = None if request.HasField("as_of_time") else self._replica.nodes
        waits = NodeWaits(state_view, freshness, index, self._replica.authorizer.build_visibility_predicate(caller))
        node = build_full_node(state_view, subject, freshness, waits, with_drift=with_drift)
        if not request.HasField("as_of_time"):
            local_events = self._replica.histories.get_transitions(subject, LOCAL_EVENT)
            fill_update_history(node, (write.body() for write in local_events))
            if with_drift:
                self._fill_pending_rollouts(node, freshness.now_ms)
        transitions = allowed_transitions(get_lifecycle_stage(LIFECYCLE.read(state_view, node.domain, subject)))
        if get_lifecycle_stage(node.lifecycle) is LifecycleStage.DEGRADED:
            transitions = sorted({*transitions, LifecycleTrigger.RECOVER})
        return node_pb2.GetNodeResponse(
            node=apply_read_mask(request.read_mask, node),
            allowed_transitions=[f"LIFECYCLE_TRANSITION_{trigger.name}" for trigger in transitions],
        )

    def _fill_pending_rollouts(self, node: node_pb2.Node, now_ms: int) -> None:
        """Fills in the number of rollouts that have yet to update the node."""
        state, nodes = self._replica.state, self._replica.nodes
        count_pending = nodes.columns.pending_rollouts
        has_jobs = any(any(state.iter_subjects(domain, "jobs")) for domain in path_to(state, node.domain))
        if count_pending and (has_jobs or any(history.is_staged for history in histories_on_path(state, node.domain))):
            nodes.update_now([node.name])
            row = nodes.columns.ids.find_row(node.id)
            if row is not None and (pending := count_pending(np.array([row]), now_ms).item()):
                node.connectivity.sync_debt.backlog.pending_rollouts = pending

    async def list_nodes(self, request: node_pb2.ListNodesRequest, caller: Caller) -> node_pb2.ListNodesResponse:
        """Returns a page of nodes. Supports point-in-time queries with `as_of_time`."""
        replica = self._replica
        # The console of release 0.1.0 looks up any search term as an ID.
        is_search = caller.is_first_release_cli and request.page_size == 1
        query = NodeQuery(replica, request, caller, has_waits=can_find_waits(request), checks_values=not is_search)
        page = _NodePage(query, request)
        is_visible = replica.authorizer.build_visibility_predicate(caller)
        if request.include_members:
            await replica.nodes.catch_up()
            query.members = await find_cluster_members(replica, query.domains(), is_visible)
        if request.HasField("as_of_time"):
            time_ms = parse_as_of_time_ms(request)
            state_view, columns = await read_past_columns(replica, query.domains(), time_ms)
            freshness = compute_past_freshness(replica, state_view, time_ms)
            snapshot = Snapshot.from_freshness(columns, freshness, query.domains())
            reply = await page.build_response(state_view, lambda: (snapshot, freshness), fill_node)
            reply.read_model.next_offset = replica.state.next_offset
            return reply
        read_model_lag = await replica.nodes.catch_up()

        def take_snapshot() -> tuple[Snapshot, Freshness]:
            freshness = get_current_freshness(replica)
            return take_node_snapshot(replica, freshness, query.domains()), freshness

        is_outdated = replica.nodes.is_outdated if page.is_basic_view else None
        # Waits are costly, and a watch cannot mirror them, so no view or wildcard implies them.
        search = WaitSearch(replica, is_visible) if query.reads_waits or "waits" in request.read_mask.paths else None
        reply = await page.build_response(replica.state, take_snapshot, self._node_cache.fill, is_outdated, search)
        fill_read_model_lag(reply.read_model, read_model_lag)
        return reply

    async def watch_nodes(
        self, request: node_pb2.WatchNodesRequest, caller: Caller
    ) -> AsyncIterator[node_pb2.WatchNodesResponse]:
        """Yields the nodes that match, then every change."""
        replica, query = self._replica, NodeQuery(self._replica, request, caller)
        await replica.nodes.catch_up()
        reachability = WatchedReachability(query.domains(), get_current_freshness(replica))
        view = _NodeView(replica, query, reachability, self._aged_nodes, resumes=bool(request.resume_token))
        inputs = SharedInputs(_INPUT_COLLECTIONS, view.find_dependents)
        watch = Watch(
            replica,
            view,
            request,
            poll=view.poll,
            prepare=view.prepare,
            shared_inputs=inputs,
            include_computed=True,
            sort_items=True,
        )
        sent_digests: dict[str, int] = {}
        changed_nodes: list[node_pb2.Node] = []
        async for event in watch.events(reachability.resume(request.resume_token)):
            watch_event = replace(event, token=reachability.extend_token(event.token))
            if (node := watch_event.resource) is None:
                reply = to_watch_response(watch_event, node_pb2.WatchNodesResponse)
                if reply.deleted:
                    sent_digests.pop(watch_event.item, None)
                    is_visible = replica.authorizer.build_visibility_predicate(caller)
                    view.explain_removal(reply, is_visible)
                yield reply
            elif _apply_watch_mask(request.read_mask, node, sent_digests):
                if request.batch_changes:
                    changed_nodes.append(node)
                else:
                    yield to_watch_response(watch_event, node_pb2.WatchNodesResponse)
            if changed_nodes and not watch_event.has_more:
                for reply in _build_batches(changed_nodes, watch_event.token):
                    yield reply
                changed_nodes.clear()


def _apply_watch_mask(mask: Any, node: node_pb2.Node, sent_digests: dict[str, int]) -> bool:
    """Applies a read mask in place. Returns False if no field in the mask has changed since the node was last sent."""
    if not mask.paths:
        return True
    name = node.name
    apply_read_mask_in_place(mask, node)
    previous_digest = sent_digests.get(name)
    sent_digests[name] = hash(node.SerializeToString(deterministic=True))
    return sent_digests[name] != previous_digest


def _build_batches(nodes: list[node_pb2.Node], token: str) -> list[node_pb2.WatchNodesResponse]:
    """Packs nodes into as few responses as the message size allows.

    Each response waits for the event loop, so a busy replica sends far fewer responses than it applies changes.
    """
    replies, budget = [node_pb2.WatchNodesResponse(resume_token=token)], PageBudget()
    for node in nodes:
        while not budget.try_add(node):
            replies.append(node_pb2.WatchNodesResponse(resume_token=token))
            budget = PageBudget()
        replies[-1].changed_batch.nodes.append(node)
    return replies


def build_full_node(
    state_view: StateView,
    subject: str,
    freshness: Freshness,
    waits: NodeWaits | None = None,
    *,
    with_drift: bool = True,
) -> node_pb2.Node:
    """Builds the full view of a node, including its effective desired state.

    Args:
        state_view: The current or historical state to read.
        subject: The node's resource name, "nodes/{id}".
        freshness: The query time, and how current this controller's data about each domain is.
        waits: Explains why changes wait. By default, it reads nothing but `state_view`.
        with_drift: Whether to compute the node's detailed drift.

    Raises:
        NotFound: If the node does not exist.
    """
    location = require_node(state_view, subject)
    node = compose_node(state_view, location, freshness)
    analyzer = DriftAnalyzer(state_view, freshness.now_ms)
    assignments = analyzer.assignments(node.domain)
    assignment, supply_policy = assignments.read_node(subject), assignments.supply_policy
    desired_state = assignment.desired
    node.effective_desired_state.desired_state.CopyFrom(desired_state.desired)
    if nearest_policy := get_policy_to_follow(desired_state):
        node.effective_desired_state.desired_state.policy = nearest_policy.policy
    versions = target_versions(desired_state.desired, node.spec.component_type, node.actual_state)
    fill_target_versions(node, versions)
    node.effective_desired_state.decided_by.update(sources_by_path(desired_state))
    node.assigned_revisions.update({policy.name: policy.revision for policy in assignment.effective.policies})
    node.steps.extend(describe_steps(state_view, node.domain, subject))
    waits = waits or NodeWaits(state_view, freshness, None, is_visible=lambda _: False)
    waits.fill_change_blocker(node, assignment)
    for field, version in get_declared_versions(desired_state.desired).items():
        if supply_policy.admits(node.domain, version, field.component):
            release = resolve_approved_release(assignment, desired_state, field.component, version)
            reason = release.rejection if release else ""
        else:
            reason = supply_policy.coverage(node.domain, version, field.component).message
        if reason:
            node.effective_desired_state.held_back.add(
                version=version,
                declared_by=desired_state.decided_by[str(field)],
                reason=reason,
                component=field.component,
            )
    fill_artifacts(node, supply_policy)
    node.supply_chain.hardware_check.CopyFrom(check_hardware(node.spec, node.inventory))
    fill_trust(node, state_view, freshness)
    fill_trust_chain(node, state_view, freshness.now_ms)
    explain_unknown(node.connectivity, node.domain)
    if with_drift:
        drift = analyzer.compute_drift(location)
        until_ms = get_reported_until_ms(node, drift.report_ms or 0, freshness)
        until_ms = freshness.confirmed_ms(node.domain, until_ms)
        node.drift.CopyFrom(drift.to_message(details=True, until_ms=until_ms))
        fill_drift_gauge_time(node, freshness, has_limits=drift.has_limits)
        waits.fill(node, drift)
        pending_updates(drift).fill(node)
    fill_last_known_good(node, ACTUAL_STATE.read(state_view, node.domain, subject), supply_policy)
    return node


def can_find_waits(request: node_pb2.ListNodesRequest | node_pb2.CountNodesRequest) -> bool:
    """Returns whether a request may use the field `waiting`."""
    return not (request.for_change or request.HasField("as_of_time"))


class NodeSelector:
    """Selects nodes by domain and filter. Raises `InvalidWrite` or `NotFound` for an invalid request.

    `has_waits` is as in `compile_filter`. If `checks_values` is false, the filter may have values that cannot match.
    """

    def __init__(
        self, replica: Replica, request: Any, caller: Caller, *, has_waits: bool = False, checks_values: bool = True
    ) -> None:
        self._scope = DomainScope(replica, request, caller)
        self.covers_domain = self._scope.covers
        self.hides_domain = self._scope.hides
        #: Cluster members to include even though they are in other domains.
        self.members: ClusterMembers | None = None
        text, for_change = request.filter, getattr(request, "for_change", False)
        self._filter = compile_filter(text, for_change=for_change, has_waits=has_waits) if text else all_of(())
        if checks_values:
            check_filter_values(text)
        self._text, self.reads_waits = text, has_waits and reads_waits(text)

    def domains(self) -> list[str]:
        """Returns the domains that can contain matching nodes."""
        domains = self._scope.domains()
        return domains if self.members is None else [*self.members.domains.union(domains)]

    def match_rows(self, snapshot: Snapshot, rows: Rows = ALL_ROWS) -> Mask:
        """Returns a mask of the matching node rows."""
        return self._is_in_scope(snapshot, rows) & self._filter(snapshot, rows)

    def match_possible_rows(self, snapshot: Snapshot) -> Mask:
        """Returns a mask of the node rows that may match once their waits are known."""
        return self._is_in_scope(snapshot, ALL_ROWS) & compile_possible_matches(self._text)(snapshot, ALL_ROWS)

    def _is_in_scope(self, snapshot: Snapshot, rows: Rows) -> Mask:
        mask = snapshot.columns.in_domains(set(self._scope.domains()), rows)
        if self.members is not None:
            mask |= self.members.mask(snapshot.columns)[rows]
        return mask

    def matches(self, snapshot: Snapshot, rows: Rows) -> Mask:
        """Returns whether each node in `rows` matches the filter, regardless of its domain."""
        return self._filter(snapshot, rows)


class NodeQuery(NodeSelector):
    """The node selection and read mask of a list or watch request."""

    def __init__(
        self, replica: Replica, request: Any, caller: Caller, *, has_waits: bool = False, checks_values: bool = True
    ) -> None:
        super().__init__(replica, request, caller, has_waits=has_waits, checks_values=checks_values)
        check_mask(request.read_mask, node_pb2.Node, "read_mask")
        self.includes_drift = _needs_drift(request.read_mask)

    def fill_from_summary(self, node: node_pb2.Node, summary: NodeSummary, freshness: Freshness) -> None:
        """Fills in a node's target versions and drift summary, and removes its certificates to save space."""
        if node.HasField("agent_key") and node.agent_key.encryption_key.certificates:
            node.agent_key.encryption_key.ClearField("certificates")
        fill_target_versions(node, summary.target_versions)
        if not self.includes_drift:
            return
        PendingUpdates(summary.version_updates, summary.config_updates, summary.policy_updates).fill(node)
        drift = node.drift
        Compliance(summary.compliance, summary.applying_policies, summary.rules, summary.violations).fill(
            drift.compliance
        )
        drift.state = summary.drift_state  # type: ignore[assignment]
        drift.score = summary.drift_score
        drift.drifting_object_count = summary.drift_objects
        drift.unassigned_object_count = summary.drift_unassigned
        drift.severity = summary.drift_severity  # type: ignore[assignment]
        drift.waived_objects = summary.drift_waived
        if summary.drift_unknown:
            drift.unknown_fields.extend(
                name for bit, name in enumerate(UNKNOWN_FIELDS) if summary.drift_unknown >> bit & 1
            )
        set_time(drift.last_evaluated_time, freshness.now_ms)
        fill_drift_gauge_time(node, freshness, has_limits=summary.has_limits)
        if summary.unchanged_until_ms != NEVER:
            evidence_ms = max(summary.report_ms, summary.mode_since_ms)
            until_ms = synced_ms(summary.unchanged_until_ms, evidence_ms, summary.domain, freshness)
            until_ms = freshness.confirmed_ms(summary.domain, until_ms)
            set_time(drift.last_sync_time, until_ms)
            set_duration(drift.stale_by, max(0, freshness.now_ms - until_ms))


class _NodePage:
    """Builds one page of a node list. Raises `InvalidWrite` for an invalid sort order or page token."""

    def __init__(self, query: NodeQuery, request: node_pb2.ListNodesRequest) -> None:
        self._query = query
        self._read_mask = request.read_mask
        default = node_pb2.NODE_VIEW_FULL if request.read_mask.paths else node_pb2.NODE_VIEW_BASIC
        self.is_basic_view = (request.view or default) == node_pb2.NODE_VIEW_BASIC
        self._order = parse_order(request.order_by)
        self._page = parse_page(request)
        self._after = read_cursor(self._page.after, self._order) if self._page.after else None

    async def build_response(
        self,
        state_view: StateView,
        take_snapshot: Callable[[], tuple[Snapshot, Freshness]],
        fill: NodeFiller,
        is_outdated: Callable[[str], bool] | None = None,
        search: WaitSearch | None = None,
    ) -> node_pb2.ListNodesResponse:
        """Builds the response. The snapshots must be derived from `state_view`.

        `is_outdated` selects the nodes whose read model rows are stale. If it is given, the BASIC view of all other
        nodes is built directly from the read model where possible.

        With `search`, the nodes include their waits. The page is then built in slices, each from its own snapshot, and
        `total_size` includes the candidates that the filter could not reject without the gate.
        """
        query, (snapshot, freshness) = self._query, take_snapshot()
        mask = query.match_rows(snapshot)
        if search and query.reads_waits:
            mask |= await search.find_candidates(query.match_possible_rows(snapshot), query.domains())
            snapshot, freshness = take_snapshot()
        reply = node_pb2.ListNodesResponse(
            total_size=int(np.count_nonzero(mask)), as_of_time=freshness.find_oldest_as_of_time(query.domains())
        )
        budget, after, remaining_count, examined_count = PageBudget(), self._after, self._page.size, 0
        while True:
            if added_count := len(snapshot.columns) - len(mask):
                mask = np.pad(mask, (0, added_count))
            limit = max(remaining_count + 1, SLICE_SIZE if query.reads_waits else 0)
            rows = next_rows(snapshot, mask, self._order, after, limit)
            is_last_slice, waits_by_row = len(rows) < limit, dict[int, list[NodeWait]]()
            matching_rows = rows
            if search:
                positions = np.flatnonzero(search.select_candidates(rows))
                if len(positions) > SLICE_SIZE:
                    rows, is_last_slice = rows[: positions[SLICE_SIZE]], False
                waits_by_row = search.examine(snapshot, freshness, rows[positions[:SLICE_SIZE]])
                matching_rows = rows[query.match_rows(snapshot, rows)]
                reply.total_size -= len(rows) - len(matching_rows)
            page_rows = matching_rows[:remaining_count]
            count = self._add_nodes(
                reply, budget, page_rows, waits_by_row, state_view, snapshot, freshness, fill, is_outdated
            )
            if count < len(matching_rows):
                if previous_rows := rows[: rows.tolist().index(matching_rows[count])].tolist():
                    after = build_cursor(snapshot, previous_rows[-1], self._order)
                break
            if is_last_slice:
                return reply
            after, remaining_count = build_cursor(snapshot, int(rows[-1]), self._order), remaining_count - count
            if (examined_count := examined_count + len(waits_by_row)) >= MAX_EXAMINED_PER_PAGE:
                break
            await asyncio.sleep(0)
            snapshot, freshness = take_snapshot()
        reply.next_page_token = self._page.token(json.dumps(after))
        return reply

    def _add_nodes(
        self,
        reply: node_pb2.ListNodesResponse,
        budget: PageBudget,
        rows: Column,
        waits_by_row: Mapping[int, Sequence[NodeWait]],
        state_view: StateView,
        snapshot: Snapshot,
        freshness: Freshness,
        fill: NodeFiller,
        is_outdated: Callable[[str], bool] | None,
    ) -> int:
        """Adds the nodes in `rows` until the response is too large. Returns the number of rows that it has consumed."""
        summaries = snapshot.columns.summaries(rows)
        trust_flags = [] if self.is_basic_view else snapshot.trust_concerns(rows).tolist()
        for index, (row, (summary, _)) in enumerate(zip(rows.tolist(), summaries, strict=True)):
            node_id = snapshot.columns.ids.get_id(row)
            subject = f"nodes/{node_id}"
            # Skip nodes that were deleted after the row was read.
            if summary is None:
                continue
            if is_outdated is not None and not is_outdated(subject) and can_fill_basic_view(summary, freshness):
                node = reply.nodes.add()
                fill_basic_view(node, node_id, summary, freshness)
            elif (location := find_node(state_view, subject)) is not None:
                node = reply.nodes.add()
                fill(node, state_view, location, freshness)
                self._query.fill_from_summary(node, summary, freshness)
                if self.is_basic_view:
                    reduce_to_basic_view(node)
                else:
                    _fill_trust_from_summary(node, summary, trust_flags[index])
            else:
                continue
            if row in waits_by_row:
                node.waits.extend(waits_by_row[row])
            apply_read_mask_in_place(self._read_mask, node)
            if not budget.try_add(node):
                del reply.nodes[-1]
                return index
        return len(rows)


class _NodeView:
    """The watch view of nodes, identified by subject. A resumed watch also reports nodes that are no longer visible."""

    def __init__(
        self,
        replica: Replica,
        query: NodeQuery,
        reachability: WatchedReachability,
        aged_nodes: AgedNodes,
        *,
        resumes: bool,
    ) -> None:
        self._replica = replica
        self._state = replica.state
        self._query = query
        self._reachability = reachability
        self._aged_nodes = aged_nodes
        self._is_resumed = resumes
        #: The rest of the current batch. None stands for a node that does not match the filter.
        self._prepared: dict[str, node_pb2.Node | None] = {}
        #: The trust concerns with which this watch last evaluated each row of the read model.
        self._concerns: Column = np.zeros(0, np.int64)
        #: The scans and the verdict expiries up to which changes of the trust concerns have been found.
        self._aged_revision = aged_nodes.revision
        self._expiry_count = replica.nodes.domain_inputs.expiry_count
        self._store_concerns(*self._compute_concerns())
        #: For a resumed watch, the rows whose trust score may have changed by age. The token does not record a time.
        self._aged_rows = np.flatnonzero(self._concerns & AGE_CONCERNS) if resumes else np.empty(0, np.int64)

    def items(self) -> Iterable[str]:
        """Returns the nodes that may match, unsorted and possibly repeated. For a resumed watch, these are all current
        and former nodes of the watched domains.
        """
        nodes = self._replica.nodes
        pending_nodes = nodes.find_pending_subjects()
        if self._is_resumed or pending_nodes is None:
            # Unlike `NodeQuery.domains`, this includes deleted domains.
            domains = list(filter(self._query.covers_domain, self._state.authority.records))
            return chain.from_iterable(map(self._iter_nodes, domains))
        snapshot = take_node_snapshot(self._replica, get_current_freshness(self._replica), self._query.domains())
        rows = np.flatnonzero(self._query.match_rows(snapshot))
        return chain(nodes.columns.subjects(rows), pending_nodes)

    def touched(self, applied: AppliedCommit) -> Iterator[str | ItemGroup]:
        """Yields the current and former nodes of the watched domains whose records or computed values changed."""
        for subject in applied.nodes(without=HISTORY_ASPECTS):
            if any(map(self._query.covers_domain, self._state.domains_of_subject.get(subject, ()))):
                yield subject
        # A node also shows its domain's authority, and the data that a downstream domain withholds.
        own_domain, is_within = self._replica.config.controller.domain, self._state.authority.is_within
        roots = {
            key.domain
            for key in applied.select_keys(AUTHORITY, DOMAIN_SPEC)
            if key.aspect == AUTHORITY or not is_within(own_domain, key.domain)
        }
        # A node can be created in a domain that another controller is deleting.
        roots.update(
            domain
            for domain, subject, aspect in applied.non_node_keys()
            if aspect == EXISTENCE and subject == f"domains/{domain}"
        )
        for domain in self._list_watched_domains(roots):
            yield ItemGroup(domain, self._iter_nodes)
        if any(
            aspect in (DOMAIN_SPEC, SUPPLY_POLICY) or subject.partition("/")[0] in _TRUST_COLLECTIONS
            for _, subject, aspect in applied.non_node_keys()
        ):
            yield ItemGroup("trust", self._iter_trust_changes)

    def _iter_trust_changes(self, _group: str) -> Iterator[str]:
        """Returns the nodes whose trust concerns have changed. No commit lists them, as scores are not stored."""
        return iter(self._replica.nodes.columns.subjects(self._store_concerns(*self._compute_concerns())))

    def _compute_concerns(self) -> tuple[Column, Column]:
        """Returns the rows of the watched domains and their current trust concerns."""
        domains = self._query.domains()
        snapshot = take_node_snapshot(self._replica, get_current_freshness(self._replica), domains)
        rows = np.flatnonzero(snapshot.columns.in_domains(set(domains)))
        return rows, snapshot.trust_concerns(rows)

    def _store_concerns(self, rows: Column, concerns: Column) -> Column:
        """Stores the trust concerns of `rows`, and returns the rows for which they have changed."""
        row_count = len(self._replica.nodes.columns.ids)
        if row_count > len(self._concerns):
            self._concerns = np.pad(self._concerns, (0, row_count))  # At least doubles, so that growth is amortized.
        changed_rows: Column = rows[self._concerns[rows] != concerns]
        self._concerns[rows] = concerns
        return changed_rows

    async def poll(self) -> Iterator[str]:
        """Returns the nodes whose trust concerns time has changed, and the nodes of the domains whose reachability or
        acknowledgement of value limits has changed.
        """
        freshness = get_current_freshness(self._replica)
        async for domain in iter_in_slices(self._query.domains()):
            self._reachability.observe([domain], freshness)
        aged_nodes = await self._find_aged_nodes(freshness)
        return chain(aged_nodes, chain.from_iterable(map(self._iter_nodes, self._reachability.take_changed())))

    async def _find_aged_nodes(self, freshness: Freshness) -> Iterator[str]:
        """Returns the nodes whose trust concerns have changed with time since the last call."""
        await self._aged_nodes.scan(freshness)
        nodes, changed = self._replica.nodes, []
        candidates = self._aged_nodes.find_rows_since(self._aged_revision)
        if self._expiry_count != nodes.domain_inputs.expiry_count:
            candidates = np.arange(len(nodes.columns))
        self._aged_revision, self._expiry_count = self._aged_nodes.revision, nodes.domain_inputs.expiry_count
        if not len(candidates):
            return iter(())
        domains = self._query.domains()
        unreachable_since_ms = freshness.unreachable_domains(domains)
        for start in range(0, len(candidates), ROWS_PER_SLICE):
            if start:
                await asyncio.sleep(0)
            rows = candidates[start : start + ROWS_PER_SLICE]
            rows = rows[nodes.columns.in_domains(set(domains), rows)]
            # Another watch may have scanned up to a later time than that of `freshness`.
            snapshot = Snapshot(nodes.columns, wall_clock_ms(), unreachable_since_ms)
            changed.append(self._store_concerns(rows, snapshot.trust_concerns(rows)))
        return chain.from_iterable(map(nodes.columns.subjects, changed))

    def find_dependents(self, keys: list[Key]) -> Iterator[str]:
        """Yields the nodes whose computed values may depend on any of `keys`, which are in `_INPUT_COLLECTIONS`.

        The result includes the nodes whose trust score or drift may have changed by age or through an expired verdict.
        """
        domains = self._list_watched_domains(
            key.domain
            for key in keys
            if not key.subject.startswith("domains/")
            or key.aspect in (AUTHORITY, DOMAIN_SPEC, EXISTENCE, SUPPLY_POLICY)
        )
        nodes = self._replica.nodes
        domains = sorted({*domains, *filter(nodes.domain_inputs.has_expired_verdict, self._query.domains())})
        return chain(nodes.columns.subjects(self._aged_rows), chain.from_iterable(map(self._iter_nodes, domains)))

    def _list_watched_domains(self, roots: Iterable[str]) -> list[str]:
        domains = {domain for root in set(roots) for domain in self._state.authority.list_subtree(root)}
        return sorted(filter(self._query.covers_domain, domains))

    def _iter_nodes(self, domain: str) -> Iterator[str]:
        return self._state.iter_subjects(domain, "nodes")

    def has_changed(self, item: str, missed: MissedWrites) -> bool:
        """Returns whether a node's records, reachability or drift may have changed, or its ID has been reassigned."""
        return any(
            self._reachability.may_be_last_known(domain)
            or missed.find_subject_keys(domain, item)
            or missed.includes(collision_key(domain, item))
            or self._may_have_drifted_over_time(domain, item)
            for domain in self._state.domains_of_subject.get(item, ())
        )

    def _may_have_drifted_over_time(self, domain: str, item: str) -> bool:
        """Returns whether a node's drift may stem from an expired waiver or a date limit, which cause no write."""
        if (may_violate_limit := self._timed_drift_candidates.get(item)) is None:
            return False
        return may_violate_limit or DRIFT_WAIVER in self._state.table.peek(domain, item)

    @cached_property
    def _timed_drift_candidates(self) -> dict[str, bool]:
        """The nodes that had differences and a waiver or date limit when the watch resumed, by subject.

        The value is True for a drifting node with value limits.
        """
        columns = self._replica.nodes.columns
        has_differences = (columns.column("drift_objects") > 0) | (columns.column("drift_waived") > 0)
        rows = np.flatnonzero(has_differences & columns.in_domains(set(self._query.domains())))
        rows = rows[columns.column("inputs", rows) == UNCACHEABLE]
        is_drifting = columns.column("drift_state", rows) == DRIFT_STATE_DRIFTING
        may_violate_limit = is_drifting & columns.column("has_limits", rows)
        return dict(zip(columns.subjects(rows), may_violate_limit.tolist(), strict=True))

    def prepare(self, items: Sequence[str]) -> None:
        """Builds the nodes that are about to be shown. The read model is much faster for a batch than node by node."""
        scan, nodes = StateScan(self._state, items), self._replica.nodes
        is_hidden = cache(self._query.hides_domain)
        locations = {
            item: location
            for item in items
            if (location := find_node(scan, item)) is not None
            and self._query.covers_domain(location.placement.domain)
            and not is_hidden(location.placement.domain)
        }
        if not locations:
            return
        self._prepared.update(dict.fromkeys(locations))
        rows_by_item = nodes.refresh_rows(list(locations))
        rows = np.array(list(rows_by_item.values()), np.int64)
        freshness = get_current_freshness(self._replica)
        domains = list({location.placement.domain for location in locations.values()})
        self._reachability.observe(domains, freshness)
        snapshot = take_node_snapshot(self._replica, freshness, domains)
        self._store_concerns(rows, snapshot.trust_concerns(rows))
        matches = self._query.matches(snapshot, rows)
        if not matches.any():
            return
        for item, (summary, _), concerns in zip(
            compress(rows_by_item, matches),
            nodes.columns.summaries(rows[matches]),
            self._concerns[rows[matches]].tolist(),
            strict=True,
        ):
            if summary is not None:
                node = self._prepared[item] = compose_node(scan, locations[item], freshness)
                self._query.fill_from_summary(node, summary, freshness)
                _fill_trust_from_summary(node, summary, concerns)

    def show(self, item: str) -> node_pb2.Node | None:
        """Returns the node if the watch covers its domain and it matches the filter, otherwise None."""
        if item not in self._prepared:
            self.prepare([item])
        return self._prepared.pop(item, None)

    def explain_removal(self, reply: node_pb2.WatchNodesResponse, is_visible: DomainVisibility) -> None:
        """Fills in why a node is no longer visible."""
        placement = find_node_placement(self._state, reply.deleted)
        if placement is not None and not self._query.covers_domain(placement.domain):
            reply.cause = reads_pb2.REMOVAL_CAUSE_MOVED
            reply.moved_to_domain = placement.domain if is_visible(placement.domain) else ""
        elif find_node(self._state, reply.deleted) is None:
            reply.cause = reads_pb2.REMOVAL_CAUSE_DELETED
        else:
            reply.cause = reads_pb2.REMOVAL_CAUSE_NO_LONGER_MATCHES


def fill_read_model_lag(field: reads_pb2.ReadModelFreshness, read_model_lag: ViewFreshness) -> None:
    """Fills in how far the read model lags behind the event log."""
    field.next_offset = read_model_lag.next_offset
    field.pending_node_count = read_model_lag.pending


def take_node_snapshot(replica: Replica, freshness: Freshness, domains: list[str]) -> Snapshot:
    """Returns a current snapshot of the node read model, for queries about `domains`."""
    return Snapshot.from_freshness(replica.nodes.columns, freshness, domains)


def _fill_trust_from_summary(node: node_pb2.Node, summary: NodeSummary, concerns: int) -> None:
    node.trust.MergeFrom(build_trust_message(concerns))
    node.trust.key_storage = summary.key_storage  # type: ignore[assignment]


def _needs_drift(mask: Any) -> bool:
    """Returns whether a read mask selects drift or any field that is derived from drift."""
    drift_dependent_fields = ("*", "drift", "connectivity", "last_known_good", "waits")
    return not mask.paths or any(path.partition(".")[0] in drift_dependent_fields for path in mask.paths)
