"""I46 on nodes: an update undoes no change that the node runs. `tests.simulation.fields` has the rule."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from tests.simulation.fields.ledger import explain_undone_change, flatten
from tests.simulation.rollouts.model import VERSION, Edit, Policy, Values, spec_of
from tests.simulation.rollouts.nodes import Node
from tests.simulation.world import InvariantViolated

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts


class KeptChanges:
    """Compares the revisions that a component has run with those of its next update."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._world = rollouts, rollouts.fleet.world
        #: The revisions from which each component has its values.
        self._running: dict[tuple[Node, str], Mapping[Policy, str]] = {}
        #: When a rollout was last aborted, by the policy's resource name.
        self._aborted_ms: dict[str, int] = {}

    def note_abort(self, policy: str) -> None:
        """Records that a user or a failure has aborted a rollout of the policy with a resource name."""
        self._aborted_ms[policy] = self._world.now_ms

    def allow_rollback(self, node: Node) -> None:
        """Records that a node's reported loss was accepted, or that an abort or a removal interrupts its soak."""
        for name in node.components:
            self._running.pop((node, name), None)

    def check_update(self, node: Node, name: str, target: Values, pins: Mapping[Policy, str]) -> None:
        """Checks a component that is about to run `target`, which it was sent under `pins`."""
        before, self._running[node, name] = self._running.get((node, name), {}), pins
        running = node.components[name].values
        for policy in sorted(before.keys() & pins.keys()):
            old, new = (self._rollouts.edits[policy][revisions[policy]] for revisions in (before, pins))
            if old is new or new.spec is None or self._may_undo(policy, old, new):
                continue
            old_values, new_values = (spec_of(edit.spec).get(name, {}) for edit in (old, new))
            for key in sorted(running | target):
                value = running.get(key)
                if value != old_values.get(key) or value in (target.get(key), new_values.get(key)):
                    continue
                path = ("components", name, *(("target_version",) if key == VERSION else ("configuration", key)))
                if expected := explain_undone_change(old.writes | new.writes, path, flatten(new.spec).get(path)):
                    raise InvariantViolated(
                        "I46",
                        f"{node.name} changes {name}.{key} to {target.get(key)} on its way from {policy.name} "
                        f"{before[policy]} to {pins[policy]}, which undoes {expected}",
                    )

    def _may_undo(self, policy: Policy, old: Edit, new: Edit) -> bool:
        """Returns whether a deletion, an abort, a lost write or an unstamped write can explain any change."""
        rollouts = self._rollouts
        writes = frozenset().union(*(edit.writes for edit in rollouts.edits[policy].values()))
        return (
            old.spec is None
            or self._aborted_ms.get(policy.name, -1) >= old.time_ms
            or (rollouts.may_have_lost_writes and not old.last_rest_ms)
            or any(not e.is_stamped and e.is_concurrent_in(writes) for e in writes - (old.writes & new.writes))
        )
