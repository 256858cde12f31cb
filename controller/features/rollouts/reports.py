"""RolloutService: explains a rollout domain by domain and node by node."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from controller.auth.caller import Caller
from controller.features.nodes.reads import snapshot_of
from controller.features.rollouts.accounts import held
from controller.features.rollouts.api import required_status
from controller.features.rollouts.counts import ACTIVE, NODE_STATES, total
from controller.features.rollouts.nodes import NodeClass, RolloutNodes, Selection, standing_in
from controller.features.rollouts.rollout import Rollout, record_of, restrictions_of, rollout_of
from controller.features.rollouts.run import MAX_NAMED
from controller.features.rollouts.status import run_named
from controller.features.rollouts.verdict import advise
from controller.features.rollouts.waves import Rows, is_reachable
from controller.fleet.assignment.desired_state import DesiredStates
from controller.fleet.assignment.evidence import reported_reason
from controller.fleet.assignment.record import Step, assignment_of, in_progress, step_of
from controller.fleet.assignment.report import report_of
from controller.fleet.assignment.states import Observation
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery
from controller.fleet.desired.change_rules import check_levels
from controller.fleet.rollouts.strategy import budget_of
from controller.fleet.supply.installed import InstalledComponent
from controller.fleet.twin.domain import is_known_domain
from controller.readmodel.column_types import NEVER
from controller.replica.node_rules import current_freshness
from controller.rpc.paging import parse_page
from controller.rpc.services import ServicePart
from federation.state.state import FederationState
from souverix.formatting import counted
from souverix.internal.v1.assignment_pb2 import Standing
from souverix.v1 import rollout_pb2

_UP_TO_DATE: Final = ("succeeded", "unchanged")


class RolloutReports(ServicePart):
    """Explains the rollouts that one replica knows."""

    async def explain_rollout(
        self, request: rollout_pb2.ExplainRolloutRequest, caller: Caller
    ) -> rollout_pb2.ExplainRolloutResponse:
        """Returns the advice, the domains' slots, and a page of the nodes that are not up to date.

        Raises `InvalidWrite` or `NotFound`.
        """
        state, run, page = self._state, run_named(request.name), parse_page(request)
        await self._replica.nodes.caught_up()
        freshness, reply = current_freshness(self._replica), rollout_pb2.ExplainRolloutResponse()
        status = await required_status(self._replica, request.name)
        if not status.HasField("strategy"):
            return reply
        subtree = [
            each for each in state.authority.subtree_of(run.domain) if is_known_domain(state, each)
        ]
        if run.is_owner:
            unknown = freshness.why_unknown(subtree)
            if silent := record_of(state, run, run.owner).silent_domains:
                unknown.append(f"no report on this revision yet from {counted(silent, 'domain')}")
            reply.advice, reasons = advise(status, unknown)
            reply.reasons.extend(reasons)
        unreachable, domains = set(freshness.lost(subtree)), []
        for name in subtree:
            if rollout := rollout_of(state, run._replace(domain=name)):
                selection = RolloutNodes(state, rollout).select(
                    snapshot_of(self._replica, freshness, [name])
                )
                domains.append(_Domain(state, rollout, selection, name in unreachable))
                reply.domains.extend(domains[-1].slots())
                await asyncio.sleep(0)
        if not domains:
            return reply
        if run.is_owner:
            reply.warnings.extend(_missing_components(domains))
        failures = [failure for each in domains if (failure := each.failure_before_abort())]
        reply.warnings.extend(failures[:MAX_NAMED])

        tables = [each.remaining(index) for index, each in enumerate(domains)]
        states, waves, rows, domain_indexes, indexes = np.concatenate(tables, axis=1)
        ids = self._replica.nodes.columns.ids
        order, reply.node_count = np.lexsort((ids.column(rows), waves, states)), len(rows)

        def key_of(position: int) -> str:
            return f"{states[position]:02} {waves[position]:03} {ids.id_of(rows[position])}"

        start = bisect_right(order, page.after, key=key_of)
        shown = order[start : start + page.size]
        if start + page.size < len(order):
            reply.next_page_token = page.token(key_of(shown[-1]))
        desired = DesiredStates(state)
        reply.nodes.extend(
            domains[domain_indexes[each]].node(indexes[each], NODE_STATES[states[each]], desired)
            for each in shown
        )
        return reply


def _missing_components(domains: Sequence[_Domain]) -> Iterator[str]:
    """Yields a warning for each version that all nodes ignore. They count as up to date, which would hide a typo."""
    history = domains[0].rollout.history
    if history is None or history.target is None:
        return
    reports = [each for domain in domains for each in domain.installed()]
    installed = {each.component for report in reports for each in report}
    for name, spec in sorted(history.target.spec.components.items()):
        if reports and spec.target_version and not spec.updater and name not in installed:
            yield f"no selected node reports the component {name}: correct the name, or declare an updater"


class _Domain(NamedTuple):
    """Explains one domain's part in a rollout."""

    state: FederationState
    rollout: Rollout
    selection: Selection
    is_unreachable: bool

    def slots(self) -> Iterator[rollout_pb2.RolloutDomain]:
        """Yields the domain's use of the budget, if it takes part."""
        state, run = self.state, self.rollout.run
        record, parent = (
            record_of(state, run, run.domain),
            state.authority.records[run.domain].parent,
        )
        if not (record.holder or self.is_unreachable):
            return
        # The parent knows every slot that it has granted, even if the domain has not confirmed it.
        may_continue = self.is_unreachable and held(
            record_of(state, run, parent).downstream[record.holder]
        )
        open_waves = (
            record.waves[: record_of(state, run, run.owner).released_waves] if may_continue else ()
        )
        accounts = record.upstream.values()
        yield rollout_pb2.RolloutDomain(
            domain=run.domain,
            parent="" if run.is_owner else parent,
            granted=budget_of(self.rollout.strategy)
            if run.is_owner
            else sum(each.granted for each in accounts),
            returned=sum(each.returned for each in accounts),
            used=record.used,
            needed=record.needed,
            silent=total(record.waves, "silent"),
            unreachable=self.is_unreachable,
            may_update=total(open_waves, *ACTIVE, "deferred"),
        )

    def failure_before_abort(self) -> str:
        """Returns why one of the domain's nodes failed on the aborted revision, or an empty string."""
        rollout = self.rollout
        record = record_of(self.state, rollout.run, rollout.run.domain)
        is_relevant = rollout.is_aborted and record.revision == rollout.revision
        return record.sample_failure if is_relevant else ""

    def installed(self) -> list[tuple[InstalledComponent, ...]]:
        """Returns the distinct sets of components that the selected nodes have reported."""
        snapshot, rows = self.selection.snapshot, self.selection.rows
        reporting = rows[snapshot.column("report_ms", rows) != NEVER]
        codes = np.unique(snapshot.columns.column("installed", reporting)).tolist()
        return [snapshot.columns.values["installed"].values[code] for code in codes]

    def remaining(self, domain_index: int) -> Rows:
        """Returns five arrays for the nodes that are not up to date: state, wave, row, `domain_index` and index."""
        selection, job = self.selection, self.rollout.job
        is_shown = ~selection.in_state(*_UP_TO_DATE)
        if job and job.has_expired(selection.snapshot.now_ms):
            # Nodes forget the steps of expired jobs, so a missing step proves nothing.
            is_shown &= ~selection.flag("is_behind")
        is_unknown = selection.in_state(*ACTIVE) & self.is_unreachable
        states = np.where(is_unknown, NODE_STATES.index("deferred"), selection.states)
        count = len(states)
        table = np.stack(
            [
                states,
                selection.waves,
                selection.rows,
                np.full(count, domain_index),
                np.arange(count),
            ]
        )
        return table[:, is_shown]

    def node(self, index: int, state: str, desired: DesiredStates) -> rollout_pb2.RolloutNode:
        """Describes the node at an index of the selection."""
        selection, run = self.selection, self.rollout.run
        node = rollout_pb2.RolloutNode(
            node=selection.node(index),
            domain=run.domain,
            wave=int(selection.waves[index]) + 1,
            state=state,
        )
        columns, kind = (
            selection.snapshot.columns,
            selection.classes[selection.class_indexes[index]],
        )
        standings = columns.values["standings"].values[
            columns.column("standings")[selection.rows[index]]
        ]
        standing = standing_in(standings, run.name) or Standing()
        match state:
            case "deferred" if self.is_unreachable:
                node.reason = f"domain {run.domain} is disconnected, so the node's state is unknown"
            case "deferred" if not kind.is_behind:
                node.reason = "the node has not recovered from an earlier update"
            case "deferred":
                node.reason = standing.blocker or self._why_deferred(index, kind, desired)
            case "ready":
                node.reason = self._why_waiting(kind)
            case "blocked":
                node.reason = standing.guarded
            case "overridden":
                node.reason = f"overridden by {standing.overridden_by}"
            case _:
                node.reason = self._step_reason(node)
        return node

    def _why_waiting(self, kind: NodeClass) -> str:
        rollout, run = self.rollout, self.rollout.run
        if kind.may_step:
            return (
                "waiting for a slot in the budget"
                if record_of(self.state, run, run.domain).needed
                else ""
            )
        if rollout.is_aborted or rollout.is_paused:
            return f"the rollout is {'aborted' if rollout.is_aborted else 'paused'}"
        return "waiting for its wave"

    def _why_deferred(self, index: int, kind: NodeClass, desired: DesiredStates) -> str:
        rollout, snapshot, domain = self.rollout, self.selection.snapshot, self.rollout.run.domain
        node, row = self.selection.node(index), self.selection.rows[index : index + 1]
        levels, is_emergency = restrictions_of(self.state, rollout, is_rollback=kind.is_rollback)
        reasons = list(check_levels(levels, snapshot.now_ms).reasons)
        if not is_emergency:
            reasons += desired.check_change(domain, node, snapshot.now_ms).reasons
        if snapshot.column("report_ms", row)[0] == NEVER:
            reasons.append("the node has not reported what it runs")
        elif not is_reachable(snapshot, row)[0]:
            reasons.append("the node is not connected, or not in service")
        other = in_progress(assignment_of(self.state, domain, f"nodes/{node}"))
        if other is not None and other.source != rollout.run.name:
            reasons.append(f"{other.source} is updating the node")
        if not reasons and rollout.strategy.condition:
            return "the node does not match the condition"
        return "; ".join(dict.fromkeys(reasons))

    def _step_reason(self, node: rollout_pb2.RolloutNode) -> str:
        state, subject, detail = self.state, f"nodes/{node.node}", ""
        step = step_of(assignment_of(state, node.domain, subject), self.rollout.run.name) or Step()
        if node.state in ("updating", "silent"):
            detail = reported_reason(step, report_of(state, node.domain, subject))
        elif step.reason == Observation.NOT_DONE.value:
            detail = get_delivery(
                state, DeliveryTarget(node.domain, step.command_id, node.node)
            ).error_message
        return ": ".join(filter(None, (step.reason, detail)))
