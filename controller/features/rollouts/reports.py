"""RolloutService: says what a rollout would do, and how far it is at each domain and node. It writes nothing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from controller.auth.caller import Caller
from controller.features.nodes.reads import snapshot_of
from controller.features.rollouts.accounts import added, budget_of, slots_taken
from controller.features.rollouts.api import RolloutMethods
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.plan import obstacles, shortest_time_s
from controller.features.rollouts.run import Run, added_up
from controller.features.rollouts.verdict import advise
from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.facts import exists, timestamp
from controller.fleet.layers.modes import with_target_mode
from controller.fleet.layers.ranks import reach_of, seen_rank
from controller.fleet.rollout.demands import Declaration, declaration_of, demands_along, levels_for
from controller.fleet.rollout.evidence import reported_reason
from controller.fleet.rollout.history import attempts_of, in_progress, last_of
from controller.fleet.rollout.overlap import later_than, rollouts_reaching
from controller.fleet.rollout.wanted import report_of
from controller.fleet.twin.change_rules import check_levels
from controller.fleet.twin.domain import check_domain, is_known
from controller.fleet.twin.fields import check_id
from controller.replica.node_rules import freshness_of
from controller.replica.replica import Replica
from controller.rpc.facts.freeze_checks import OVERRIDING_ROLE
from controller.rpc.paging import size_of
from controller.rpc.request_fields import check_enums
from controller.rpc.services import Part
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2

#: The nodes of `ExplainRollout` are in this order.
_PROBLEMS_FIRST = (
    "stuck", "failed", "silent", "updating", "soaking", "ready", "deferred",
    "skipped", "superseded",
)  # fmt: skip


class RolloutReports(Part):
    """What this replica knows about the progress of rollouts."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._rollouts = RolloutMethods(replica)

    async def plan_rollout(
        self, request: rollout_pb2.PlanRolloutRequest, caller: Caller
    ) -> rollout_pb2.PlanRolloutResponse:
        """Says which nodes a rollout would update."""
        owner, spec = check_id(request.domain, "domain"), request.spec
        check_domain(self._state, owner)
        self._rollouts.check(spec)
        subject = self._rollouts.kind.subject(check_id(request.rollout_id or "new", "rollout_id"))
        check_enums(request)
        present = declaration_of(self._state, owner, subject).spec
        spec = with_target_mode(
            spec, present if exists(self._state, owner, subject) else rollout_pb2.RolloutSpec()
        )
        subtree = self._state.authority.subtree_of(owner)
        await self._replica.nodes.caught_up()
        freshness = freshness_of(self._replica)
        # The plan is for the time after the approval.
        revision = facts_pb2.RolloutRevision(
            is_approved=True,
            override_domain=self._replica.authorizer.topmost(OVERRIDING_ROLE, caller, owner),
        )
        rank = max(freshness.now_ms, seen_rank(self._state, reach_of(self._state, owner)) + 1)
        order = facts_pb2.RolloutOrder(
            target_time=timestamp(rank), first_rank=rank, revision=revision
        )
        planned = Declaration(owner, subject, spec, order)
        nodes = RolloutNodes(planned)
        snapshot = snapshot_of(self._replica, freshness, subtree)
        reply = rollout_pb2.PlanRolloutResponse()
        waves_by_domain: list[Sequence[rollout_pb2.RolloutWaveCounts]] = []
        update_s: list[list[float]] = []
        for domain in subtree:
            selection = nodes.select(snapshot, {domain}, levels_for(self._state, planned, domain))
            waves = nodes.counts(selection)
            ready, deferred = (
                sum(getattr(w, name) for w in waves) for name in ("ready", "deferred")
            )
            if ready or deferred:
                reply.domains.add(domain=domain, ready=ready, deferred=deferred)
            waves_by_domain.append(waves)
            usual_s = snapshot.column("usual_update_s", selection.rows)
            update_s.append(np.bincount(selection.waves, usual_s, len(waves)).tolist())
        reply.waves.extend(added_up(waves_by_domain))
        reply.obstacles.extend(obstacles(spec, waves_by_domain))
        reply.obstacles.extend(
            f"domains/{each} demands that another person approves it"
            for each in demands_along(self._state, owner, spec)
        )
        reply.shortest_time.FromSeconds(
            shortest_time_s(spec, reply.waves, [sum(each) for each in zip(*update_s, strict=True)])
        )
        return reply

    async def explain_rollout(
        self, request: rollout_pb2.ExplainRolloutRequest, caller: Caller
    ) -> rollout_pb2.ExplainRolloutResponse:
        """Says whether the next wave may begin, and which nodes are not updated."""
        self._rollouts.required(request.name)
        owner, subject = self._rollouts.kind.named(request.name)
        subtree = self._state.authority.subtree_of(owner)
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
        reply.advice, reasons = advise(rollout, run, freshness.why_unknown(subtree))
        reply.reasons.extend(reasons)
        snapshot = snapshot_of(self._replica, freshness, subtree)
        pending: list[tuple[int, int, str, str]] = []
        nodes = RolloutNodes(rollout)
        for domain in subtree:
            reply.domains.extend(
                self._domain(rollout, run, domain, unreachable=domain in unreachable)
            )
            if (
                later := later_than(rollout, rollouts_reaching(self._state, domain))
            ) != nodes.later:
                nodes = RolloutNodes(rollout, later)
            selection = nodes.select(snapshot, {domain}, levels_for(self._state, rollout, domain))
            for node, wave, state in nodes.not_updated(snapshot, selection):
                is_old = domain in unreachable and state in ("updating", "soaking")
                pending.append(
                    (_PROBLEMS_FIRST.index("deferred" if is_old else state), wave, node, domain)
                )
        reply.node_count = len(pending)
        desired = DesiredStates(self._state)
        for place, wave, node, domain in sorted(pending)[: size_of(request)]:
            shown = reply.nodes.add(
                node=node, domain=domain, wave=wave + 1, state=_PROBLEMS_FIRST[place]
            )
            if shown.state == "deferred" and domain in unreachable:
                shown.reason = f"domain {domain} is cut off, so it is not known what the node runs"
            elif shown.state == "deferred":
                shown.reason = self._why_deferred(rollout, shown, desired, freshness.now_ms)
            elif shown.state != "ready":
                shown.reason = self._reason(rollout, shown)
        return reply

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
        other = in_progress(attempts_of(self._state, node.domain, f"nodes/{node.node}").attempts)
        if other is not None and other.rollout != rollout.name:
            reasons = (*reasons, f"{other.rollout} updates it")
        return (
            "; ".join(reasons)
            or "it is not connected, does not match the condition, or is being worked on"
        )

    def _reason(self, rollout: Declaration, node: rollout_pb2.RolloutNode) -> str:
        """Returns what is known of a node that has begun, or will not."""
        subject = f"nodes/{node.node}"
        attempt = last_of(attempts_of(self._state, node.domain, subject).attempts, rollout)
        if attempt is None or attempt.target != rollout.target:
            return "a later rollout is for this node"
        if node.state in ("updating", "silent"):
            said = reported_reason(attempt, report_of(self._state, node.domain, subject))
            return ": ".join(filter(None, (attempt.reason, said)))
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
