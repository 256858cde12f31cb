"""RolloutService: says what a rollout would do, and how far it is at each domain and node. It writes nothing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from controller.auth.caller import Caller
from controller.features.nodes.reads import snapshot_of
from controller.features.rollouts.accounts import added, budget_of, slots_taken
from controller.features.rollouts.api import RolloutMethods
from controller.features.rollouts.plan import obstacles, shortest_time_s
from controller.features.rollouts.progress import advise
from controller.features.rollouts.reconciler import read_nodes
from controller.features.rollouts.run import Run, added_up
from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.facts import timestamp
from controller.fleet.rollout.attempts import attempt_key
from controller.fleet.rollout.demands import Declaration, declaration_of, demands_along, levels_for
from controller.fleet.rollout.orders import declared
from controller.fleet.twin.change_rules import check_levels
from controller.fleet.twin.domain import check_domain, is_known
from controller.fleet.twin.fields import check_id
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import freshness_of
from controller.replica.replica import Replica
from controller.rpc.facts.freeze_checks import OVERRIDING_ROLE
from controller.rpc.paging import size_of
from controller.rpc.services import Part
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2

#: The nodes of `ExplainRollout` are in this order.
_PROBLEMS_FIRST = ("stuck", "failed", "silent", "updating", "soaking", "ready", "deferred")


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
        subtree = self._state.authority.subtree_of(owner)
        await self._replica.nodes.caught_up()
        freshness = freshness_of(self._replica)
        # The plan is for the time after the approval.
        revision = facts_pb2.RolloutRevision(
            is_approved=True,
            override_domain=self._replica.authorizer.topmost(OVERRIDING_ROLE, caller, owner),
        )
        order = facts_pb2.RolloutOrder(target_time=timestamp(freshness.now_ms), revision=revision)
        planned = Declaration(owner, subject, spec, order)
        target = declared(spec, order)
        snapshot = snapshot_of(self._replica, freshness, subtree)
        reply = rollout_pb2.PlanRolloutResponse()
        waves_by_domain: list[Sequence[rollout_pb2.RolloutWaveCounts]] = []
        update_s: list[list[float]] = []
        for domain in subtree:
            nodes = read_nodes(self._state, Run(domain, owner, subject), spec, target)
            waves = nodes.count(snapshot, levels_for(self._state, planned, domain)).waves
            ready, deferred = (
                sum(getattr(w, name) for w in waves) for name in ("ready", "deferred")
            )
            if ready or deferred:
                reply.domains.add(domain=domain, ready=ready, deferred=deferred)
            waves_by_domain.append(waves)
            update_s.append(nodes.update_s(snapshot))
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
        rollout = self._rollouts.required(request.name)
        owner, subject = self._rollouts.kind.named(request.name)
        run = Run(owner, owner, subject).key_in(owner).read(self._state)
        reply = rollout_pb2.ExplainRolloutResponse()
        if run is None:
            return reply
        subtree = self._state.authority.subtree_of(owner)
        await self._replica.nodes.caught_up()
        freshness = freshness_of(self._replica)
        unreachable_domains = freshness.lost(subtree)
        advice, reasons = advise(run, rollout.spec, freshness.why_unknown(subtree))
        reply.advice = advice
        reply.reasons.extend(reasons)
        snapshot = snapshot_of(self._replica, freshness, subtree)
        pending_nodes: list[rollout_pb2.RolloutNode] = []
        for domain in subtree:
            domain_run = Run(domain, owner, subject)
            reply.domains.extend(
                self._domain(domain_run, rollout.spec, unreachable=domain in unreachable_domains)
            )
            pending_nodes.extend(self._not_updated(domain_run, rollout.spec, snapshot))
        pending_nodes.sort(
            key=lambda node: (_PROBLEMS_FIRST.index(node.state), node.wave, node.node)
        )
        size = size_of(request)
        reply.node_count = len(pending_nodes)
        desired = DesiredStates(self._state)
        declaration = declaration_of(self._state, owner, subject)
        for node in pending_nodes[:size]:
            attempt = attempt_key(node.domain, f"nodes/{node.node}").read(self._state)
            if node.state == "deferred":
                levels = levels_for(self._state, declaration, node.domain)
                obstacles_now = check_levels(levels, freshness.now_ms).reasons
                if not (rollout.spec.override_constraints or any(e.obstacle for e in levels)):
                    obstacles_now = desired.check_change(
                        node.domain, node.node, freshness.now_ms
                    ).reasons
                node.reason = "; ".join(obstacles_now) or (
                    "it is not connected, does not match the condition, or is being worked on"
                )
            elif attempt is not None and node.state != "ready":
                node.reason = attempt.reason
            reply.nodes.append(node)
        return reply

    def _not_updated(
        self, run: Run, spec: rollout_pb2.RolloutSpec, snapshot: Snapshot
    ) -> Iterator[rollout_pb2.RolloutNode]:
        """Yields the nodes of one domain that are not updated."""
        rollout = declaration_of(self._state, run.owner, run.subject)
        nodes = read_nodes(self._state, run, spec, declared(spec, rollout.order))
        for node_id, wave, state in nodes.not_updated(
            snapshot, levels_for(self._state, rollout, run.domain)
        ):
            yield rollout_pb2.RolloutNode(
                node=node_id, domain=run.domain, wave=wave + 1, state=state
            )

    def _domain(
        self, run: Run, spec: rollout_pb2.RolloutSpec, *, unreachable: bool
    ) -> Iterator[rollout_pb2.RolloutDomain]:
        """Yields the slots of a domain, if it takes part."""
        reported: facts_pb2.RolloutRun | None = run.key_in(run.domain).read(self._state)
        if reported is None or not is_known(self._state, run.domain):
            return
        is_owner, accounts = run.domain == run.owner, reported.above.values()
        yield rollout_pb2.RolloutDomain(
            domain=run.domain,
            parent="" if is_owner else self._state.authority.records[run.domain].parent,
            granted=budget_of(spec) if is_owner else added(each.granted for each in accounts),
            returned=added(each.returned for each in accounts),
            used=slots_taken(reported.waves),
            lacking=reported.lacking,
            silent=sum(wave.silent for wave in reported.waves),
            unreachable=unreachable,
        )
