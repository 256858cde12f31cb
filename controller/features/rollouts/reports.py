"""RolloutService: explains a rollout domain by domain and node by node."""

import asyncio
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from controller.auth.caller import Caller
from controller.features.nodes.reads import take_node_snapshot
from controller.features.rollouts.accounts import outstanding_slots
from controller.features.rollouts.api import require_rollout_status, resolve_readable_rollout
from controller.features.rollouts.completion import assess_reports
from controller.features.rollouts.counts import (
    ACTIVE,
    NODE_STATES,
    UNCONFIRMED,
    Counts,
    count_nodes,
    defer_active_nodes,
    sum_by_wave,
)
from controller.features.rollouts.domain_progress import STATES_BY_STATUS, classify_progress, group_progress
from controller.features.rollouts.next_record import MAX_EXAMPLES
from controller.features.rollouts.nodes import NodeClass, RolloutNodes, RolloutSelection, parse_policy_status
from controller.features.rollouts.rollout import Rollout, read_rollout, read_rollout_record
from controller.features.rollouts.sites import build_site_messages, count_updated_in_sites
from controller.features.rollouts.verdict import advise
from controller.features.rollouts.waits import explain_turn, find_step_waits
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.evidence import find_drain_reason, get_reported_reason
from controller.fleet.assignment.record import Step, find_step, read_assignment
from controller.fleet.assignment.report import read_latest_report
from controller.fleet.assignment.states import StepObservation
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_command_subject, get_delivery
from controller.fleet.gate.changes import describe_step
from controller.fleet.gate.rules import Gate
from controller.fleet.revisions.sites import list_connected_subtree
from controller.fleet.rollouts.strategy import disruption_budget
from controller.fleet.supply.installed import InstalledComponent
from controller.fleet.twin.connectivity import controller_mode
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.column_types import NEVER
from controller.replica.node_rules import get_current_freshness
from controller.rpc.paging import parse_page
from controller.rpc.services import ServicePart
from federation.state.state import FederationState
from souverix.formatting import format_count
from souverix.internal.v1.assignment_pb2 import NodePolicyStatus
from souverix.v1 import drift_pb2, rollout_pb2

_UP_TO_DATE: Final = ("succeeded", "unchanged")


class RolloutReports(ServicePart):
    """Implements ExplainRollout on one replica."""

    async def explain_rollout(
        self, request: rollout_pb2.ExplainRolloutRequest, caller: Caller
    ) -> rollout_pb2.ExplainRolloutResponse:
        """Returns advice on continuing, each domain's budget usage, and a page of the nodes that are not up to date.

        Raises `InvalidWrite` or `NotFound`.
        """
        state, page = self._state, parse_page(request)
        domain_rollout = await resolve_readable_rollout(self._replica, request, caller)
        await self._replica.nodes.catch_up()
        freshness, reply = get_current_freshness(self._replica), rollout_pb2.ExplainRolloutResponse()
        status = await require_rollout_status(self._replica, domain_rollout)
        if not status.HasField("strategy"):
            return reply
        subtree = [
            domain for domain in state.authority.list_subtree(domain_rollout.domain) if is_known_domain(state, domain)
        ]
        if domain_rollout.is_owner:
            connected_domains = set(list_connected_subtree(state.authority, domain_rollout.domain))
            # A site's own rollout that has completed needs no newer data.
            has_site_completed = status.complete and freshness.is_air_gapped(domain_rollout.domain)
            if has_site_completed:
                connected_domains -= {domain for domain in subtree if freshness.is_air_gapped(domain)}
            stale_reasons = freshness.explain_unreachable([domain for domain in subtree if domain in connected_domains])
            if unreported_domain_count := read_rollout_record(
                state, domain_rollout, domain_rollout.owner
            ).silent_domains:
                stale_reasons.append(
                    f"no report on this revision yet from {format_count(unreported_domain_count, 'domain')}"
                )
            lead_rollout = read_rollout(state, domain_rollout)
            site_updated_count = count_updated_in_sites(state, lead_rollout) if lead_rollout else 0
            reply.advice, reasons = advise(status, stale_reasons, site_updated_count)
            reply.reasons.extend(reasons)
            if has_site_completed:
                reply.reasons.append(f"the counts of air-gapped {domain_rollout.domain} are last known values")
        unreachable = set(freshness.unexpectedly_unreachable(subtree))
        domain_reports: list[_DomainReport] = []
        groups = self._replica.nodes.groups
        unreported: set[str] = set()
        for name in subtree:
            if rollout := read_rollout(state, domain_rollout._replace(domain=name)):
                if not rollout.is_lead and (
                    state.authority.records[name].parent in unreported
                    or not rollout.matches_record(read_rollout_record(state, domain_rollout, name))
                ):
                    unreported.add(name)
                selection = RolloutNodes(state, rollout).select(
                    take_node_snapshot(self._replica, freshness, [name]), groups=groups
                )
                domain_reports.append(
                    _DomainReport(
                        state,
                        rollout,
                        selection,
                        Gate(state, groups.find_nodes, freshness.now_ms),
                        Assignments(state, name),
                        name in unreachable,
                        name in unreachable and freshness.is_between_syncs(name),
                        freshness.is_air_gapped(name),
                        freshness.measure_replay(name) is not None,
                        name in unreported,
                    )
                )
                await asyncio.sleep(0)
        if not domain_reports:
            return reply
        remaining_by_site = Counter[str]()
        for report in domain_reports:
            remaining_by_site[report.rollout.site] += report.count_remaining_nodes()
        for report in domain_reports:
            reply.domains.extend(report.budget_usage(remaining_by_site[report.rollout.site]))
        reply.sites.extend(build_site_messages(state, domain_reports[0].rollout))
        for site in () if domain_rollout.is_job else reply.sites:
            if site.state == rollout_pb2.ROLLOUT_STATE_COMPLETED and count_nodes([site.nodes], *UNCONFIRMED):
                site.state, site.reason = assess_reports(self._replica, domain_rollout._replace(domain=site.domain))
                await asyncio.sleep(0)
        if domain_rollout.is_owner:
            reply.warnings.extend(_iter_missing_components(domain_reports))
        failures = [failure for domain in domain_reports if (failure := domain.get_failure_before_abort())]
        reply.warnings.extend(failures[:MAX_EXAMPLES])

        tables = [domain.get_remaining_nodes(index) for index, domain in enumerate(domain_reports)]
        states, waves, rows, domain_indexes, indexes = np.concatenate(tables, axis=1)
        ids = self._replica.nodes.columns.ids
        order, reply.node_count = np.lexsort((ids.column(rows), waves, states)), len(rows)

        def sort_key(position: int) -> str:
            return f"{states[position]:02} {waves[position]:03} {ids.get_id(rows[position])}"

        start_index = bisect_right(order, page.after, key=sort_key)
        page_positions = order[start_index : start_index + page.size]
        if start_index + page.size < len(order):
            reply.next_page_token = page.token(sort_key(page_positions[-1]))
        reply.nodes.extend(
            domain_reports[domain_indexes[position]].describe_node(indexes[position], NODE_STATES[states[position]])
            for position in page_positions
        )
        reply.progress.extend(_iter_progress(status, domain_reports, freshness))
        return reply


def _iter_progress(
    status: rollout_pb2.Rollout, domains: Sequence[_DomainReport], freshness: Freshness
) -> Iterator[rollout_pb2.RolloutProgress]:
    """Yields the rows of `ExplainRolloutResponse.progress`. The first of `domains` is the requested one."""
    top = domains[0].rollout
    if top.job and top.job.has_expired(domains[0].selection.snapshot.now_ms):
        return  # The steps of an expired job are pruned, so its nodes can no longer be counted.
    reports = {progress.rollout.domain_rollout.domain: progress for progress in domains if len(progress.selection.rows)}
    last_known = freshness.unreachable_domains(list(reports))
    wave_count, rows = len(status.strategy.waves) + 1, []
    for name, report in reports.items():
        row = rollout_pb2.RolloutProgress(
            domain=name,
            domain_count=1,
            waves=report.count_waves(top.target, wave_count),
            separate=report.rollout.site != top.site,
            last_known=name in last_known,
            as_of_time=freshness.as_of(name) if name in last_known else None,
        )
        # A site that loses its parent is the autonomous side, so upstream domains get no mode.
        if row.last_known and report.state.authority.is_within(name, freshness.own_domain):
            row.controller_mode = controller_mode(name, freshness)
        are_all_open = top.is_stable or top.is_aborted or report.rollout.local_stops
        open_count = wave_count if are_all_open else max(1, status.released_waves)
        is_unreachable = report.is_unreachable and not report.is_between_syncs
        row.status = classify_progress(row, open_count, is_unreachable=is_unreachable)
        rows.append(row)
    for row in group_progress(rows):
        if row.domain and (example := reports[row.domain].find_example(row.status)):
            row.example.CopyFrom(example)
        yield row


def _iter_missing_components(domains: Sequence[_DomainReport]) -> Iterator[str]:
    """Yields a warning for each declared component that no selected node has installed.

    Nodes ignore such a component, and the usual cause is a misspelled name.
    """
    history = domains[0].rollout.history
    if history is None or history.target is None:
        return
    reports = [report for domain in domains for report in domain.installed_components()]
    installed_names = {item.component for report in reports for item in report}
    for name, spec in sorted(history.target.spec.components.items()):
        if reports and spec.target_version and not spec.updater and name not in installed_names:
            yield f"no selected node reports component {name}: check the name or declare an updater"


class _DomainReport(NamedTuple):
    """Explains one domain's part in a rollout."""

    state: FederationState
    rollout: Rollout
    selection: RolloutSelection
    gate: Gate
    assignments: Assignments
    is_unreachable: bool
    #: Whether the domain is unreachable, but its opportunistic link is still on schedule.
    is_between_syncs: bool
    is_air_gapped: bool
    is_replaying: bool
    #: Whether the domain, or a domain that relays its counts, has yet to report on the rollout.
    is_unreported: bool

    @property
    def is_progress_unknown(self) -> bool:
        """Whether the domain's active nodes count as deferred, as they do in the rollout's totals."""
        return self.is_unreachable or self.is_unreported

    def count_remaining_nodes(self) -> int:
        """Returns how many of the domain's own nodes are not known to have finished their update."""
        return int(self.selection.in_state(*ACTIVE, "deferred").sum())

    def count_waves(self, target: str, wave_count: int) -> list[Counts]:
        """Counts the progress of the domain's own nodes towards the revision `target`, in `wave_count` waves."""
        waves = self.selection.counts(len(self.rollout.strategy.waves) + 1)
        if self.rollout.target != target:
            # For example, the revision is withheld from a site. Success with another revision is no progress.
            waves = [Counts(deferred=count_nodes([wave], *NODE_STATES)) for wave in waves]
        elif self.is_progress_unknown:
            defer_active_nodes(waves)
        return sum_by_wave([[Counts()] * wave_count, waves])

    def find_example(self, status: str) -> rollout_pb2.RolloutNode | None:
        """Returns a node of the earliest wave among those that give the domain its progress status, if any do."""
        selection, states = self.selection, STATES_BY_STATUS.get(status)
        if not states or not len(indexes := np.flatnonzero(selection.in_state(*states))):
            return None
        index = int(indexes[selection.waves[indexes].argmin()])
        return self.describe_node(index, NODE_STATES[selection.states[index]])

    def budget_usage(self, remaining_in_site: int) -> Iterator[rollout_pb2.RolloutDomain]:
        """Yields the domain's budget usage, if the domain takes part in the rollout.

        `remaining_in_site` is the number of nodes that the domain's site, if any, has yet to update.
        """
        state, domain_rollout = self.state, self.rollout.domain_rollout
        record, parent = (
            read_rollout_record(state, domain_rollout, domain_rollout.domain),
            state.authority.records[domain_rollout.domain].parent,
        )
        if not (record.holder or self.is_unreachable):
            return
        # A site borrows no slots, and its last known usage would pass for the current one.
        if self.is_air_gapped and self.rollout.site:
            return
        # The parent knows every slot that it has granted, even if the domain has not confirmed it.
        may_continue = self.is_unreachable and outstanding_slots(
            read_rollout_record(state, domain_rollout, parent).downstream[record.holder]
        )
        open_waves = (
            record.waves[: read_rollout_record(state, domain_rollout, self.rollout.lead_domain).released_waves]
            if may_continue
            else ()
        )
        may_update = count_nodes(open_waves, *ACTIVE, "deferred")
        if self.is_unreachable and domain_rollout.domain == self.rollout.site:
            may_update = remaining_in_site
        accounts = () if self.rollout.is_lead else record.upstream.values()
        yield rollout_pb2.RolloutDomain(
            domain=domain_rollout.domain,
            parent="" if domain_rollout.is_owner else parent,
            granted=disruption_budget(self.rollout.strategy)
            if self.rollout.is_lead
            else sum(account.granted for account in accounts),
            returned=sum(account.returned for account in accounts),
            used=record.used,
            needed=record.needed,
            silent=count_nodes(record.waves, "silent"),
            unreachable=self.is_unreachable,
            may_update=may_update,
            replaying=self.is_replaying,
        )

    def get_failure_before_abort(self) -> str:
        """Returns why one of the domain's nodes failed on the aborted revision, or an empty string."""
        rollout = self.rollout
        record = read_rollout_record(self.state, rollout.domain_rollout, rollout.domain_rollout.domain)
        is_relevant = rollout.is_aborted and record.revision == rollout.revision
        return record.sample_failure if is_relevant else ""

    def installed_components(self) -> list[tuple[InstalledComponent, ...]]:
        """Returns the distinct sets of components that the selected nodes have reported."""
        snapshot, rows = self.selection.snapshot, self.selection.rows
        reporting_rows = rows[snapshot.column("report_ms", rows) != NEVER]
        codes = np.unique(snapshot.columns.column("installed", reporting_rows)).tolist()
        return [snapshot.columns.values["installed"].values[code] for code in codes]

    def get_remaining_nodes(self, domain_index: int) -> Rows:
        """Returns five arrays for the nodes that are not up to date: state, wave, row, `domain_index` and index."""
        selection, job = self.selection, self.rollout.job
        is_shown = ~selection.in_state(*_UP_TO_DATE)
        if job and job.has_expired(selection.snapshot.now_ms):
            # Steps of expired jobs are pruned, so a node without a step may still have run the job.
            is_shown &= ~selection.flag_mask("is_behind")
        is_unknown = selection.in_state(*ACTIVE) & self.is_progress_unknown
        states = np.where(is_unknown, NODE_STATES.index("deferred"), selection.states)
        count = len(states)
        table = np.stack([states, selection.waves, selection.rows, np.full(count, domain_index), np.arange(count)])
        return table[:, is_shown]

    def describe_node(self, index: int, state: str) -> rollout_pb2.RolloutNode:
        """Builds the API message for the node at `index` in the selection."""
        selection, domain_rollout = self.selection, self.rollout.domain_rollout
        node = rollout_pb2.RolloutNode(
            node=selection.node_id(index),
            domain=domain_rollout.domain,
            wave=int(selection.waves[index]) + 1,
            state=state,
        )
        columns, node_class = selection.snapshot.columns, selection.classes[selection.class_indexes[index]]
        policy_statuses = columns.values["policy_statuses"].values[
            columns.column("policy_statuses")[selection.rows[index]]
        ]
        policy_status = parse_policy_status(policy_statuses, domain_rollout.name) or NodePolicyStatus()
        match state:
            case "deferred" if self.is_unreachable:
                condition = "between syncs" if self.is_between_syncs else "disconnected"
                condition = "catching up" if self.is_replaying else condition
                node.reason = f"domain {domain_rollout.domain} is {condition}, so the node's state is unknown"
            case "deferred" if self.is_unreported and NODE_STATES[selection.states[index]] in ACTIVE:
                node.reason = f"no report on this rollout yet from {domain_rollout.domain}"
            case "deferred" if policy_status.restore_hold:
                node.reason = policy_status.restore_hold
            case "deferred" if not node_class.is_behind:
                node.reason = "the node has not recovered from an earlier update"
            case "deferred" | "ready":
                node.reason = self._explain_wait(index) or policy_status.blocker
            case "blocked":
                node.reason = policy_status.guarded
            case "unapplied":
                node.reason = policy_status.unapplied
            case "overridden" if policy_status.overridden_by:
                node.reason = f"overridden by {policy_status.overridden_by}"
            case "overridden":
                node.reason = "the node was updated with only part of the change"
            case _:
                assignment = read_assignment(self.state, node.domain, f"nodes/{node.node}")
                step = find_step(assignment, domain_rollout.name) or Step()
                node.reason = self._get_step_reason(node, step)
                node.command = step.command_id and get_command_subject(step.command_id)
        is_superseded = node_class.has_slot and node_class.pinned_revision not in ("", self.rollout.target)
        if is_superseded and state in ("ready", "deferred") and not self.is_unreachable:
            node.reason = "; ".join(filter(None, (node.reason, self._describe_earlier_step(node, node_class))))
        last_wave = len(self.rollout.strategy.waves)
        if policy_status.partial_reason and node_class.is_behind and 0 < last_wave == selection.waves[index]:
            move = f"in the last wave, because {policy_status.partial_reason}"
            node.reason = "; ".join(filter(None, (node.reason, move)))
        return node

    def _describe_earlier_step(self, node: rollout_pb2.RolloutNode, node_class: NodeClass) -> str:
        """Describes a waiting node that still holds a slot for a revision other than the target."""
        assignment = read_assignment(self.state, node.domain, f"nodes/{node.node}")
        step = find_step(assignment, self.rollout.domain_rollout.name) or Step()
        if step.withdrawal_reason:
            return f"withdrawing revision {step.revision}, which the node has yet to confirm"
        return f"the node is still assigned revision {node_class.pinned_revision}"

    def _explain_wait(self, index: int) -> str:
        """Explains why the node at `index` has not started its next step."""
        rollout, domain = self.rollout, self.rollout.domain_rollout.domain
        waits = find_step_waits(self.gate, self.assignments, rollout, self.selection, index)
        if self.is_air_gapped and self.selection.snapshot.column("report_ms", self.selection.rows[[index]])[0] != NEVER:
            # The site's last bundle says nothing about the node's current connection.
            messages = [wait.message for wait in waits if wait.reason != drift_pb2.WAIT_REASON_OFFLINE]
            if self.selection.in_state("deferred")[index]:
                return "; ".join([*messages, f"no result yet from air-gapped {domain}"])
        return "; ".join(wait.message for wait in waits or filter(None, [explain_turn(rollout, self.selection, index)]))

    def _get_step_reason(self, node: rollout_pb2.RolloutNode, step: Step) -> str:
        """Returns the reason for the state of a node's rollout step, with any details that the node reported."""
        state, subject, detail = self.state, f"nodes/{node.node}", ""
        if node.state == "draining":
            assigned_node = self.assignments.read_node(subject)
            waits = (
                ()
                if step.withdrawal_reason
                else self.gate.find_waits(assigned_node, describe_step(assigned_node, step))
            )
            detail = find_drain_reason(step, assigned_node.report) or "; ".join(wait.message for wait in waits)
        elif node.state in ("updating", "silent"):
            detail = get_reported_reason(step, read_latest_report(state, node.domain, subject))
        elif step.reason == StepObservation.NOT_DONE.value:
            detail = get_delivery(state, DeliveryTarget(node.domain, step.command_id, node.node)).error_message
        reason = ": ".join(filter(None, (step.reason, detail)))
        withdrawal = step.withdrawal_reason and f"withdrawing the update: {step.withdrawal_reason}"
        return "; ".join(filter(None, (reason, withdrawal)))
