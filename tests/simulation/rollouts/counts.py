"""Compares the counts of `rollout status` and `rollout explain` with each other and with the nodes, at rest."""

from collections import Counter
from collections.abc import Sequence

from controller.features.rollouts.counts import FAILED, IN_PROGRESS, NODE_STATES, UNFINISHED, count_nodes
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import read_rollout
from controller.features.rollouts.status import parse_domain_rollout_name
from controller.features.rollouts.verdict import advise
from controller.features.rollouts.waits import find_step_waits
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.gate.rules import Gate
from souverix.formatting import enum_field_name
from souverix.v1 import advice_pb2, rollout_pb2
from tests.simulation.rollouts.harness import Rollouts, Twin
from tests.simulation.rollouts.model import CANARY, VERSION, Policy, spec_of
from tests.simulation.rollouts.nodes import Node
from tests.simulation.world import InvariantViolated, count_examination

_UPDATING = (rollout_pb2.ROLLOUT_STATE_RUNNING, rollout_pb2.ROLLOUT_STATE_TAIL)


class RolloutCounts:
    """How the root counts the nodes of one policy or job."""

    def __init__(self, rollouts: Rollouts, status: rollout_pb2.Rollout, twins: Sequence[Twin]) -> None:
        self._rollouts, self._status, self._twins = rollouts, status, twins
        self._run, self._policy = parse_domain_rollout_name(status.name), Policy(status.domain, status.id)
        self._target = rollouts.edits.get(self._policy, {}).get(status.target_revision)
        self._states, self._waves = dict[Node, str](), dict[Node, int]()
        #: The ready nodes for which `rollout explain` shows a wait. They count as deferred once it was their turn.
        self._waiting = set[Node]()
        root = rollouts.replica()
        snapshot, groups = rollouts.leaders[root].snapshot(), rollouts.leaders[root].nodes.groups
        paths = {twin.declaration.path for twin in twins if status.domain in twin.declaration.path}
        for path in sorted(paths):
            rollout = read_rollout(root.state, self._run._replace(domain=path[-1]))
            assert rollout is not None
            selection = RolloutNodes(root.state, rollout).select(snapshot, groups=groups)
            gate, assignments = Gate(root.state, groups.find_nodes, snapshot.now_ms), Assignments(root.state, path[-1])
            for index, state in enumerate(selection.states):
                node = rollouts.nodes[selection.node_id(index)]
                self._states[node], self._waves[node] = NODE_STATES[state], selection.waves[index]
                if self._states[node] == "ready" and find_step_waits(gate, assignments, rollout, selection, index):
                    self._waiting.add(node)

    def check(self) -> None:
        """Raises `InvariantViolated` if a count or a verdict is untrue, or if a node waits for no reason."""
        self._require(not count_nodes(self._status.waves, *IN_PROGRESS), "I19", "a step never ends")
        if self._status.awaits_approval:
            return  # The state describes the waiting revision, not the counted one.
        self._check_counts()
        self._check_verdict()
        self._check_progress()
        for twin in self._twins:
            if twin.node.is_online and twin.node in self._states:
                self._require(self._is_true(twin), "I24", f"that is untrue of {twin.node.name}")

    def _check_counts(self) -> None:
        """I25: each selected node is counted exactly once, in its wave and its state."""
        status = self._status
        has_canary = any(wave.node_filter for wave in status.strategy.waves[:1])
        for node, declaration, drift, _ in self._twins:
            if self._target and declaration.is_selected(self._policy, self._target.spec):
                self._require(node in self._states, "I25", f"{node.name} is missing")
            if has_canary and CANARY in declaration.tags and self._waves.get(node):
                is_moved = self._target is not None and (
                    node.name in self._target.moved or self._rollouts.gets_part_of_change(self._policy, drift.node)
                )
                # A failed member of a group moves up to its partner's wave, also from the last one.
                partners = self._rollouts.groups.list_partners(node) if node.has_failed else []
                waves = (len(status.strategy.waves), *map(self._waves.get, partners))
                self._require(is_moved and self._waves[node] in waves, "I25", f"{node.name} is a canary")
        if self._run.is_job and status.state not in (*_UPDATING, rollout_pb2.ROLLOUT_STATE_PAUSED):
            return
        if status.target_revision == status.stable_revision and not count_nodes(status.waves, *UNFINISHED):
            self._check_final_counts()
            return
        counted = +Counter(
            {(n, state): getattr(wave, state) for n, wave in enumerate(status.waves) for state in NODE_STATES}
        )
        explained = Counter(zip(self._waves.values(), self._states.values(), strict=True))
        for wave in map(self._waves.__getitem__, self._waiting):
            if counted[wave, "deferred"] > explained[wave, "deferred"]:
                explained.update({(wave, "deferred"): 1, (wave, "ready"): -1})
        self._require(counted == explained, "I25", f"the waves have {dict(counted)}")

    def _check_final_counts(self) -> None:
        """I25: a finished rollout does not count again, so it may be off by the nodes that have joined or left."""
        target, least, most = self._target, 0, 0
        if target is None:
            return
        for node, declaration, *_ in self._twins:
            if node.reassigned_ms >= target.last_rest_ms:
                most += 1 + node.moves
            else:
                least += declaration.is_selected(self._policy, target.spec)
                most += self._policy.owner in declaration.path
        most += len(self._rollouts.nodes) - len(self._twins)
        is_plausible = least <= count_nodes(self._status.waves, *NODE_STATES) <= most
        self._require(is_plausible, "I25", f"it concerns {least} to {most} nodes")

    def _check_verdict(self) -> None:
        """I24: COMPLETED leaves no node behind, and a rollout with a failed canary is not SAFE."""
        status = self._status
        is_complete = status.complete or status.state == rollout_pb2.ROLLOUT_STATE_COMPLETED
        for twin in self._twins if is_complete and not self._run.is_job else ():
            self._require(self._holds(twin, status.revision), "I24", f"{twin.node.name} is behind")
        if status.strategy.waves and advise(status, (), 0)[0] == advice_pb2.ADVICE_SAFE and not is_complete:
            canaries = {state for node, state in self._states.items() if not self._waves[node]}
            self._require(canaries.isdisjoint(FAILED), "I24", "it is SAFE despite a failed canary")

    def _check_progress(self) -> None:
        """I19: after a successful canary, nodes wait only for slots. In particular, an offline node delays no other."""
        status, states = self._status, set(self._states.values())
        lacks_slots = status.used >= status.budget or self._rollouts.checks.has_replaced_holder(status.name)
        # A repaired node of a later wave is not the canary of a wave with a filter.
        lacks_canary = (
            status.released_waves == 1
            and any(wave.node_filter for wave in status.strategy.waves[:1])
            and not count_nodes(status.waves[:1], "succeeded")
        )
        if status.state in _UPDATING and not (lacks_slots or lacks_canary):
            # I27 checks that the waits are true.
            is_explained = any(
                f"{node.name}, because" in status.reason or not count_nodes(status.waves, "ready")
                for node in self._waiting
            )
            self._require(is_explained or not {"succeeded", "ready"} <= states, "I19", "it has stalled")

    def _is_true(self, twin: Twin) -> bool:
        """I24: returns whether an online node is really in the state in which it is counted."""
        rollouts, node, state = self._rollouts, twin.node, self._states[twin.node]
        if self._run.is_job:
            if state in FAILED:
                may_lack_result = node.was_offline or node.moves > 0 or rollouts.may_have_lost_writes
                return node.has_failed or may_lack_result
            return state != "succeeded" or rollouts.checks.has_run(node, self._status.name)
        holds_target = self._holds(twin, self._status.target_revision)
        match state:
            case "ready":
                # Components that rolled back with a failed one need a new step at the same revision.
                return not holds_target or (node.has_failed and not self._runs_target(twin))
            case "deferred":
                return node.has_failed or rollouts.may_have_lost_writes or rollouts.groups.awaits_partner(node)
            case "failed":
                # A step that was lost may have replaced the target on the node.
                assigned = twin.declaration.merge(rollouts.specs(twin.pins))
                has_drifted = not all(node.components[n].runs(e) for n, e in assigned.items())
                return node.has_failed or (has_drifted and rollouts.may_have_lost_writes)
            case "unchanged" if self._keeps_side_of_aborted_merge(twin) or self._keeps_undo(twin):
                return True
            case "unchanged" | "unapplied":
                return holds_target and self._runs_target(twin) == (state == "unchanged")
            case "stuck" | "silent":
                return node.is_down
            case "succeeded" if target := self._target:
                return holds_target and any((node.name, e) in target.steps for e in node.soaked)
        return holds_target

    def _keeps_side_of_aborted_merge(self, twin: Twin) -> bool:
        """Returns whether a node has a revision that the aborted revision has merged. It then ignores the target."""
        edits = self._rollouts.edits[self._policy]
        merge, pinned = edits.get(self._status.revision), edits.get(twin.pins.get(self._policy, ""))
        is_aborted = self._status.state == rollout_pb2.ROLLOUT_STATE_ABORTED
        return bool(is_aborted and merge and merge.parents and pinned and pinned.writes < merge.writes)

    def _keeps_undo(self, twin: Twin) -> bool:
        """Returns whether a node has a revision up to the undo of the revision to which an abort would return."""
        status, pinned = self._status, twin.pins.get(self._policy, "")
        if status.state != rollout_pb2.ROLLOUT_STATE_ABORTED or not (pinned and status.target_revision):
            return False
        edits, undoes = self._rollouts.edits[self._policy], self._rollouts.checks.undoes
        return any(
            edits[status.target_revision].time_ms <= edits[pinned].time_ms <= edit.time_ms
            for revision, edit in edits.items()
            if undoes(self._policy, revision, status.target_revision)
        )

    def _runs_target(self, twin: Twin) -> bool:
        """Returns whether a node runs the assigned values of the target's components."""
        rollouts, target = self._rollouts, self._target
        if target is None or not twin.declaration.is_selected(self._policy, target.spec):
            return True
        assigned = twin.declaration.merge(rollouts.specs(twin.pins))
        components = {name: twin.node.components[name] for name in spec_of(target.spec)}
        return all(
            component.values == {VERSION: component.values[VERSION]} | assigned[name]
            for name, component in components.items()
        )

    def _holds(self, twin: Twin, revision: str) -> bool:
        edits, pinned = self._rollouts.edits[self._policy], twin.pins.get(self._policy)
        specs = (edits[revision].spec for revision in (pinned, revision) if revision)
        return pinned == revision or not any(twin.declaration.is_selected(self._policy, e) for e in specs)

    def _require(self, condition: bool, invariant: str, problem: str) -> None:
        count_examination(invariant)
        if not condition:
            nodes = {node.name: f"{state} in wave {self._waves[node]}" for node, state in self._states.items()}
            raise InvariantViolated(invariant, f"{describe(self._status)} and explains {nodes}, but {problem}")


def describe(status: rollout_pb2.Rollout) -> str:
    """Summarizes a status for an error message."""
    counts = {state: count for state in NODE_STATES if (count := count_nodes(status.waves, state))}
    return f"{status.name} {status.revision} is {enum_field_name(status, 'state')} ({status.reason}) with {counts}"
