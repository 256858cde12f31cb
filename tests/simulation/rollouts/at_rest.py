"""The rollout invariants that hold once all controllers are in sync. Each check raises `InvariantViolated`."""

from collections.abc import Iterator

from controller.features.rollouts.status import build_rollout_message
from controller.fleet.gate.rules import Gate
from controller.fleet.state_view import exists
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from souverix.v1 import drift_pb2, rollout_pb2
from tests.simulation.rollouts.counts import RolloutCounts, describe
from tests.simulation.rollouts.harness import Rollouts, Twin
from tests.simulation.rollouts.model import CANARY, ROOT, VERSION, Policy, Values, crosses_irreversible_reason
from tests.simulation.world import require
from tests.support.waits import list_delays


class AtRest:
    """Settles a fleet, and compares what its root reports with what its nodes run."""

    def __init__(self, rollouts: Rollouts) -> None:
        rollouts.settle()
        if rollouts.lift_holds():
            rollouts.settle()
        self._rollouts, self._state = rollouts, (state := rollouts.replica().state)
        #: What `export` would write. None: the policy is deleted.
        self.export = {policy: policy.read(state) for policy in rollouts.edits}
        names = (*(policy.name for policy in self.export), *rollouts.users.jobs)
        #: What `rollout status` would show, by the name of the policy or job.
        self.statuses = {name: status for name in names if (status := build_rollout_message(state, name))}
        # A job expires only if a clock is wrong, and then keeps its last counts.
        self._unexpired = [e for e in self.statuses.values() if e.state != rollout_pb2.ROLLOUT_STATE_EXPIRED]
        self.twins: list[Twin] = []
        analyzer = DriftAnalyzer(state, rollouts.fleet.root.wall_ms())
        for node in rollouts.nodes.values():
            node_at = find_node(state, node.subject)
            if node_at and not rollouts.fleet.is_retired(domain := node_at.placement.domain):
                drift = analyzer.compute_drift(node_at)
                self.twins.append(
                    Twin(node, rollouts.declaration(state, domain, node), drift, rollouts.pins(drift.node))
                )

    def check(self) -> None:
        """Checks that everything the root reports is true. The fleet must have no partition."""
        for twin in self.twins:
            is_reassigned = twin.drift.node.recorded_tags == set(twin.declaration.tags)
            is_waiting = self._rollouts.may_have_lost_writes and not twin.drift.node.has_tags_to_record
            require(is_reassigned or is_waiting, "I19", f"{twin.node.name} is never reassigned for its tags")
        for twin, component, wanted in self._out_of_date():
            self._check_reason(twin, component, wanted)
        rollouts = self._rollouts
        for status in self._unexpired:
            if status.waves:
                RolloutCounts(rollouts, status, self.twins).check()
        rollouts.budgets.check_at_rest(self._unexpired)
        rollouts.last_rest_ms, rollouts.has_recent_faults = rollouts.fleet.world.now_ms, False

    def unfinished(self) -> list[rollout_pb2.Rollout]:
        """Returns the rollouts that are not complete, except those of aborted or expired jobs, which are final.

        A job whose failed node has recovered is complete, but stays open until a user ends its pause.
        """
        jobs, aborted = self._rollouts.users.jobs, rollout_pb2.ROLLOUT_STATE_ABORTED
        return [
            status
            for status in self._unexpired
            if not (status.name in jobs and status.state == aborted)
            if not status.complete or (status.name in jobs and status.state == rollout_pb2.ROLLOUT_STATE_PAUSED)
        ]

    def deliverable(self, twin: Twin) -> list[str]:
        """Returns the components that the export declares for a node, and that the guard lets through."""
        desired = twin.declaration.merge(self.export)
        return [name for name, wanted in desired.items() if not self._is_guarded(twin, name, wanted)]

    def check_up_to_date(self) -> None:
        """I19: only `irreversibleReason` or a partner that is down keeps a node out of date."""
        for twin, component, wanted in self._out_of_date():
            require(
                self._is_guarded(twin, component, wanted) or self._rollouts.groups.awaits_partner(twin.node),
                "I19",
                f"{twin.node.name} never gets {component} {wanted}",
            )

    def check_finished(self) -> None:
        """I19: all nodes are up to date, and all rollouts, jobs and prunes have completed."""
        unfinished = [describe(policy) for policy in self.unfinished()]
        require(not unfinished, "I19", f"these never complete: {unfinished}")
        self.check_up_to_date()
        self.check()
        require(not self._rollouts.users.to_prune, "I19", "a policy is never pruned")
        for twin in self.twins:
            self._rollouts.causes.note_finished(twin.node, twin.declaration.merge(self.export))

    def _out_of_date(self) -> Iterator[tuple[Twin, str, Values]]:
        """Yields the components that differ from what a fresh fleet would get from the export."""
        for twin in self.twins:
            for name, wanted in twin.declaration.merge(self.export).items():
                if twin.node.is_online and VERSION in wanted and wanted != twin.node.components[name].values:
                    yield twin, name, wanted

    def _check_reason(self, twin: Twin, name: str, wanted: Values) -> None:
        """I27: a component that is out of date is reported as such, and all reported reasons are true."""
        rollouts, component = self._rollouts, twin.node.components[name]
        delays = list_delays(twin.drift, Gate(self._state, lambda *_: rollouts.nodes, twin.drift.now_ms))
        described = f"{twin.node.name} runs {name} {component.values} instead of {wanted}"
        for delay in delays:
            require(self._is_true(twin, delay), "I27", f"{described}, and nothing explains why {delay.message}")
        if any(delay.reason == drift_pb2.DELAY_REASON_APPROVAL for delay in delays):
            return
        fields = {entry.field for entry in twin.drift.objects if entry.governed.component == name}
        require(fields, "I27", f"{described}, but has no drift")
        if fields <= {field for delay in delays for field in delay.fields}:
            return
        assigned = twin.declaration.merge(rollouts.specs(twin.pins)).get(name, {})
        has_failed = component.has_failed({VERSION: component.values[VERSION]} | assigned)
        require(has_failed, "I27", f"{described} for no reason")

    def _is_true(self, twin: Twin, delay: drift_pb2.DriftDelay) -> bool:
        rollouts = self._rollouts
        if names := [name for name in self.statuses if f"{name} is paused" in delay.message]:
            return all(self.statuses[name].state == rollout_pb2.ROLLOUT_STATE_PAUSED for name in names)
        if braked := [policy for policy in self.export if f"{policy.name} is braked" in delay.message]:
            has_baseline = all(
                any(not (edit.spec and edit.spec.HasField("strategy")) for edit in rollouts.edits[policy].values())
                for policy in braked
            )
            return has_baseline and sum(node.has_failed for node in rollouts.nodes.values()) >= 2
        if delay.reason == drift_pb2.DELAY_REASON_BLOCKED and "failed update" in delay.message:
            return any(component.failures for component in twin.node.components.values())
        if delay.reason == drift_pb2.DELAY_REASON_BLOCKED and "is being undone" in delay.message:
            return any(
                f"revision {pin} of {policy.name} " in delay.message and rollouts.checks.undoes(policy, undo, pin)
                for policy, undo in rollouts.users.undos
                if (pin := twin.pins.get(policy))
            )
        if delay.reason == drift_pb2.DELAY_REASON_BLOCKED:
            return (
                rollouts.groups.awaits_partner(twin.node)
                if "redundancy group" in delay.message
                else rollouts.may_have_lost_writes
            )
        if delay.reason == drift_pb2.DELAY_REASON_GUARDED:
            specs = map(twin.declaration.merge, (self.export, rollouts.specs(twin.pins)))
            return any(self._is_guarded(twin, *entry) for spec in specs for entry in spec.items())
        if not delay.policy:
            return False  # At rest, every edit without a rollout has reached the online nodes.
        policy, status = next(e for e in self.export if e.name == delay.policy), self.statuses[delay.policy]
        if delay.reason == drift_pb2.DELAY_REASON_APPROVAL:
            return not rollouts.edits[policy][delay.revision].may_run
        if status.awaits_approval:
            return True  # The status describes a later revision than the delay.
        if delay.reason == drift_pb2.DELAY_REASON_PAUSED:
            return status.state == rollout_pb2.ROLLOUT_STATE_PAUSED
        if delay.reason == drift_pb2.DELAY_REASON_ABORTED:
            return status.state == rollout_pb2.ROLLOUT_STATE_ABORTED
        # A running rollout may only wait for a canary, or for slots that will not become free on their own.
        may_be_stalled = (
            any(twin.node.has_failed or not twin.node.is_online for twin in self.twins)
            or rollouts.checks.has_replaced_holder(policy.name)
            or rollouts.may_have_lost_writes
            or self._lacks_tagged_canary(policy, status)
        )
        return (may_be_stalled and bool(status.reason)) or rollouts.groups.awaits_partner(twin.node)

    def _lacks_tagged_canary(self, policy: Policy, status: rollout_pb2.Rollout) -> bool:
        """Returns whether the first wave has a filter, and no node that matches it can still test the target."""
        waves, target = status.strategy.waves, status.target_revision
        if not (waves and waves[0].node_filter) or target == status.stable_revision:
            return False
        edit = self._rollouts.edits[policy][target]
        return all(
            twin.pins.get(policy) == target
            or not twin.declaration.is_selected(policy, edit.spec)
            or self._rollouts.gets_part_of_change(policy, twin.drift.node)
            for twin in self.twins
            if CANARY in twin.declaration.tags
        )

    def _is_guarded(self, twin: Twin, name: str, wanted: Values) -> bool:
        component = twin.node.components[name]
        if VERSION not in wanted:
            return component.version_was_declared
        return exists(self._state, ROOT, f"artifacts/{name}") and crosses_irreversible_reason(component.values, wanted)
