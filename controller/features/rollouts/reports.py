"""RolloutService: says what a rollout would do, and how far it is at each domain and node. It writes nothing."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence

import numpy as np

from controller.auth.caller import Caller
from controller.features.nodes.reads import snapshot_of
from controller.features.rollouts.accounts import NODE_STATES, added, budget_of, slots_taken
from controller.features.rollouts.api import RolloutMethods
from controller.features.rollouts.forecast import Forecast
from controller.features.rollouts.nodes import IS_DUE, RolloutNodes, Selection
from controller.features.rollouts.plan import obstacles, shortest_time_s
from controller.features.rollouts.progress import State
from controller.features.rollouts.run import Run, added_up
from controller.features.rollouts.verdict import advise, why_unsafe
from controller.features.rollouts.vulnerabilities import compared, limits_below, refusals
from controller.fleet.command.delivery import Target
from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.command.messages import delivery_to
from controller.fleet.facts import exists
from controller.fleet.layers.attempts import attempts_in
from controller.fleet.layers.modes import with_target_mode
from controller.fleet.rollout.attempts import UNAVAILABLE, Observation
from controller.fleet.rollout.demands import Declaration, declaration_of, demands_along, levels_for
from controller.fleet.rollout.edits import order_after_edit
from controller.fleet.rollout.evidence import reported_reason
from controller.fleet.rollout.history import in_progress, last_of
from controller.fleet.rollout.overlap import later_than, rollouts_reaching
from controller.fleet.rollout.wanted import report_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.change_rules import check_levels
from controller.fleet.twin.domain import check_domain, is_known
from controller.fleet.twin.fields import check_id
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import freshness_of
from controller.replica.replica import Replica
from controller.rpc.facts.freeze_checks import OVERRIDING_ROLE
from controller.rpc.paging import page_of
from controller.rpc.request_fields import check_enums
from controller.rpc.services import Part
from federation.events.aspects import ACTUAL_STATE
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2

#: The nodes of `ExplainRollout` are in this order.
_PROBLEMS_FIRST = (
    "stuck", "failed", "silent", "updating", "soaking", "ready", "deferred",
    "skipped", "superseded",
)  # fmt: skip

#: For each of `NODE_STATES`: its place in this order, or -1. In a domain that is cut off, no update is known to go on.
_PLACES = np.array([_PROBLEMS_FIRST.index(e) if e in _PROBLEMS_FIRST else -1 for e in NODE_STATES])
_PLACES_IF_CUT_OFF = np.where(
    np.isin(NODE_STATES, ("updating", "soaking")), _PROBLEMS_FIRST.index("deferred"), _PLACES
)


class RolloutReports(Part):
    """What this replica knows about the progress of rollouts."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._rollouts = RolloutMethods(replica)

    async def plan_rollout(
        self, request: rollout_pb2.PlanRolloutRequest, caller: Caller
    ) -> rollout_pb2.PlanRolloutResponse:
        """Says which nodes a rollout would update, and what may not work.

        If the rollout exists, this is the plan of an edit. Raises `WrongState` if it is aborted.
        """
        owner, spec = check_id(request.domain, "domain"), request.spec
        check_domain(self._state, owner)
        self._rollouts.check(spec)
        check_enums(request)
        subtree = self._state.authority.subtree_of(owner)
        await self._replica.nodes.caught_up()
        freshness = freshness_of(self._replica)
        planned, is_edit = self._planned(request, caller, freshness.now_ms)
        snapshot = snapshot_of(self._replica, freshness, subtree)
        reply = rollout_pb2.PlanRolloutResponse()
        waves_by_domain: list[Sequence[rollout_pb2.RolloutWaveCounts]] = []
        update_s = np.zeros(len(spec.waves) + 1)
        due_rows = []
        for domain, nodes, selection in self._selected(
            planned, snapshot, subtree, is_newest=not is_edit
        ):
            waves = nodes.counts(selection)
            ready, deferred = sum(w.ready for w in waves), sum(w.deferred for w in waves)
            if ready or deferred:
                reply.domains.add(domain=domain, ready=ready, deferred=deferred)
            waves_by_domain.append(waves)
            is_due = IS_DUE[selection.states]
            due_rows.append(selection.rows[is_due])
            usual_s = snapshot.column("usual_update_s", due_rows[-1])
            update_s += np.bincount(selection.waves[is_due], usual_s, len(waves))
        reply.waves.extend(added_up(waves_by_domain))
        reply.obstacles.extend(obstacles(spec, waves_by_domain))
        if unsafe := why_unsafe(planned, reply.waves):
            reply.obstacles.append(unsafe)
        reply.obstacles.extend(
            f"domains/{each} demands that another person approves it"
            for each in demands_along(self._state, owner, spec)
        )
        reply.shortest_time.FromSeconds(shortest_time_s(spec, reply.waves, update_s.tolist()))
        sees = self._replica.authorizer.sees(caller)
        forecast = Forecast(self._state, planned, freshness.now_ms, sees)
        reply.warnings.extend(forecast.warnings(snapshot, np.concatenate(due_rows)))
        if (review := self._replica.release_review) is not None:
            stored = declaration_of(self._state, owner, planned.subject).spec
            before = stored if is_edit else rollout_pb2.RolloutSpec()
            if refused := await refusals(review, AdmissionPolicy(self._state, 0), planned, before):
                reply.obstacles.extend(refused)
            else:
                reply.warnings.extend(await limits_below(review, planned, forecast.changes))
            reply.vulnerability_changes.extend(await compared(review, forecast.changes))
        return reply

    async def explain_rollout(
        self, request: rollout_pb2.ExplainRolloutRequest, caller: Caller
    ) -> rollout_pb2.ExplainRolloutResponse:
        """Says whether the next wave may begin, and which nodes are not updated. A share gets no advice."""
        named = self._rollouts.required(request.name)
        owner, subject = named.domain, self._rollouts.kind.subject(named.id)
        subtree = self._state.authority.subtree_of(named.share_domain or owner)
        await self._replica.nodes.caught_up()
        run = Run(owner, owner, subject).key_in(owner).read(self._state)
        reply = rollout_pb2.ExplainRolloutResponse()
        if run is None:
            return reply
        rollout, freshness = (
            declaration_of(self._state, owner, subject),
            freshness_of(self._replica),
        )
        unreachable = freshness.lost(subtree)
        if not named.share_domain:
            reply.advice, reasons = advise(rollout, run, freshness.why_unknown(subtree))
            reply.reasons.extend(reasons)
        snapshot = snapshot_of(self._replica, freshness, subtree)
        pending = []
        for domain, _, (rows, waves, states, _) in self._selected(rollout, snapshot, subtree):
            is_cut_off = domain in unreachable
            reply.domains.extend(self._domain(rollout, run, domain, unreachable=is_cut_off))
            places = (_PLACES_IF_CUT_OFF if is_cut_off else _PLACES)[states]
            pending.append(np.stack([places, waves, rows])[:, places >= 0])
        places, waves, rows = table = np.concatenate(pending, axis=1)
        reply.node_count, columns = len(rows), snapshot.columns
        ids, page = columns.ids.column(rows), page_of(request)
        order = np.lexsort((ids, waves, places))

        def key_of(index: int) -> str:
            return f"{places[index]} {waves[index]:03} {columns.ids.id_of(rows[index])}"

        start = bisect_right(order, page.after, key=key_of)
        first = order[start : start + page.size]
        if start + page.size < len(order):
            reply.next_page_token = page.token(key_of(first[-1]))
        desired = DesiredStates(self._state)
        lacking = {each.domain for each in reply.domains if each.lacking.ByteSize()}
        for place, wave, row in table[:, first].T.tolist():
            node = columns.ids.id_of(row)
            domain = columns.values["domain"].values[columns.column("domain")[row]]
            shown = reply.nodes.add(
                node=node, domain=domain, wave=wave + 1, state=_PROBLEMS_FIRST[place]
            )
            if shown.state in ("ready", "deferred") and domain in unreachable:
                shown.reason = f"domain {domain} is cut off, so it is not known what the node runs"
            elif shown.state == "deferred":
                shown.reason = self._why_deferred(rollout, shown, desired, freshness.now_ms)
            elif shown.state == "ready":
                shown.reason = _why_waiting(run, wave, lacks_slots=domain in lacking)
            else:
                shown.reason = self._reason(rollout, shown)
        return reply

    def _planned(
        self, request: rollout_pb2.PlanRolloutRequest, caller: Caller, now_ms: int
    ) -> tuple[Declaration, bool]:
        """Returns a rollout as it would be once it is written and approved, and whether that is an edit."""
        owner = request.domain
        subject = self._rollouts.kind.subject(check_id(request.rollout_id or "new", "rollout_id"))
        before = declaration_of(self._state, owner, subject)
        is_edit = bool(request.rollout_id) and exists(self._state, owner, subject)
        spec = with_target_mode(request.spec, before.spec if is_edit else rollout_pb2.RolloutSpec())
        order = order_after_edit(
            self._state,
            before,
            spec,
            caller.principal,
            now_ms,
            is_new=not is_edit,
            override_domain=self._replica.authorizer.topmost(OVERRIDING_ROLE, caller, owner),
        )
        order.revision.is_approved = True
        # They are those of now. To compare them in each domain would read all artifacts again and again.
        order.ClearField("contents")
        return Declaration(owner, subject, spec, order), is_edit

    def _selected(
        self,
        rollout: Declaration,
        snapshot: Snapshot,
        domains: Sequence[str],
        *,
        is_newest: bool = False,
    ) -> Iterator[tuple[str, RolloutNodes, Selection]]:
        """Yields the nodes of a rollout in each of some domains."""
        nodes = RolloutNodes(rollout)
        for domain in domains:
            later = [] if is_newest else later_than(rollout, rollouts_reaching(self._state, domain))
            if later != nodes.later:
                nodes = RolloutNodes(rollout, later)
            levels = levels_for(self._state, rollout, domain)
            yield domain, nodes, nodes.select(snapshot, {domain}, levels)

    def _why_deferred(
        self,
        rollout: Declaration,
        node: rollout_pb2.RolloutNode,
        desired: DesiredStates,
        now_ms: int,
    ) -> str:
        levels = levels_for(self._state, rollout, node.domain)
        reasons = check_levels(levels, now_ms).reasons
        if not (rollout.spec.override_constraints or any(each.obstacle for each in levels)):
            reasons = desired.check_change(node.domain, node.node, now_ms).reasons
        if not self._state.siblings(Key(node.domain, f"nodes/{node.node}", ACTUAL_STATE)):
            reasons = (*reasons, "it has not reported what it runs")
        attempts = attempts_in(self._state, node.domain, f"nodes/{node.node}").attempts
        if (last := last_of(attempts, rollout)) is not None and int(last.state) in UNAVAILABLE:
            held = "it keeps its slot from an earlier attempt, and gets another only if it matches the filter"
            reasons = (*reasons, held)
        other = in_progress(attempts)
        if other is not None and other.rollout != rollout.name:
            reasons = (*reasons, f"{other.rollout} updates it")
        return (
            "; ".join(reasons)
            or "it is not connected, does not match the condition, or is being worked on"
        )

    def _reason(self, rollout: Declaration, node: rollout_pb2.RolloutNode) -> str:
        """Returns what is known of a node that has begun, or will not."""
        subject = f"nodes/{node.node}"
        attempts = attempts_in(self._state, node.domain, subject).attempts
        attempt = last_of(attempts, rollout)
        if attempt is None or attempt.target != rollout.target:
            return "a later rollout is for this node"
        if node.state in ("updating", "silent"):
            said = reported_reason(attempt, report_of(self._state, node.domain, subject))
            return ": ".join(filter(None, (attempt.reason, said)))
        if attempt.reason == Observation.NOT_DONE.value:
            delivery = delivery_to(self._state, Target(node.domain, attempt.command_id, node.node))
            return ": ".join(filter(None, (attempt.reason, delivery.error_message)))
        if node.state == "stuck" and attempt.has_succeeded:
            newest = next(each for each in reversed(attempts) if each.has_succeeded)
            if newest.rollout != attempt.rollout:
                return f"{attempt.reason}; {newest.rollout} has updated it since"
        return attempt.reason

    def _domain(
        self, rollout: Declaration, top: facts_pb2.RolloutRun, domain: str, *, unreachable: bool
    ) -> Iterator[rollout_pb2.RolloutDomain]:
        """Yields the slots of a domain, if it takes part."""
        if not is_known(self._state, domain):
            return
        reported = Run(domain, rollout.owner, rollout.subject).key_in(domain).read(self._state)
        if reported is None and not unreachable:
            return
        reported = reported or facts_pb2.RolloutRun()
        is_owner, accounts = domain == rollout.owner, reported.above.values()
        parent = self._state.authority.records[domain].parent
        above = (
            Run(parent, rollout.owner, rollout.subject).key_in(parent).read(self._state)
            if unreachable
            else None
        )
        # The domain above knows of all slots that it gave, also if their receipt was not confirmed.
        given = above.below[reported.holder] if above is not None else facts_pb2.RolloutAccount()
        has_slots = given.granted.unavailable > given.returned.unavailable
        waves = reported.waves[: top.released_waves] if has_slots else ()
        yield rollout_pb2.RolloutDomain(
            domain=domain,
            parent="" if is_owner else parent,
            granted=budget_of(rollout.spec) if is_owner else added(e.granted for e in accounts),
            returned=added(each.returned for each in accounts),
            used=slots_taken(reported.waves),
            lacking=reported.lacking,
            silent=sum(wave.silent for wave in reported.waves),
            unreachable=unreachable,
            may_update=sum(w.ready + w.deferred + w.updating + w.soaking for w in waves),
        )


def _why_waiting(run: facts_pb2.RolloutRun, wave: int, *, lacks_slots: bool) -> str:
    """Returns what a node waits for that could be updated now; empty if nothing is known. `wave` counts from 0."""
    if int(run.state) in (State.WAITING, State.PAUSED, State.ABORTED):
        return f"the rollout is {State(run.state).name.lower()}"
    if wave >= run.released_waves:
        return "its wave has not begun"
    return "it waits for a slot in the budget" if lacks_slots else ""
