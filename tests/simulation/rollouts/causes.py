"""I43: every change of a node's content has a cause. `tests.support.causes` has the rule."""

from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from tests.simulation.rollouts.model import REMOVED, Policy, Spec, spec_of
from tests.simulation.rollouts.nodes import Node
from tests.simulation.world import InvariantViolated, count_examination
from tests.support.causes import Causes, Content, Decision, UncausedChange

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts

#: The fault kinds that can undo any write. A restore is not among them.
REVERSING_FAULTS = {"revocation": "a revocation", "void-since": "a void", "rollback": "an undetected disk rollback"}


class NodeCauses:
    """Records the decisions of a simulated fleet, and compares its nodes with them."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._world, self._causes = rollouts, rollouts.fleet.world, Causes()
        self._revisions: dict[tuple[Policy, str], Decision] = {}
        self._overrides = defaultdict[Node, list[Decision]](list)
        self._recorded_faults: set[str] = set()

    def note_revision(self, policy: Policy, revision: str, seen: Iterable[str]) -> None:
        """Records a new revision, whose author has seen the revisions with the IDs `seen`."""
        spec = self._rollouts.edits[policy][revision].spec
        self._revisions[policy, revision] = self._causes.record_write(
            f"{policy.name} {revision}",
            policy.name,
            _flatten(spec_of(spec)),
            scope=(*spec.tags, spec.priority, spec.enforced) if spec else None,
            seen=[self._revisions[policy, other] for other in seen if other != revision],
        )
        # These revisions interrupt a soak, so the node rolls back before it applies them.
        if (policy, revision) in self._rollouts.users.undos:
            self.note_rollback(policy.name, "the undo")
        elif REMOVED in _flatten(spec_of(spec)).values():
            self.note_rollback(policy.name, "a removal in a revision")

    def note_override(self, node: Node, old: Spec, new: Spec) -> None:
        """Records an edit of a node's override."""
        seen = [write for write in self._overrides[node] if write.content == _flatten(old)][:1]
        description = f"the override at {self._world.now_ms}"
        write = self._causes.record_write(description, node.subject, _flatten(new), node=node.name, seen=seen)
        self._overrides[node].append(write)

    def note_rollback(self, policy: str, description: str) -> None:
        """Records a decision to roll back the policy with a resource name."""
        self._causes.record_reversal(f"{description} of {policy} at {self._world.now_ms}", source=policy)

    def note_reassignment(self, node: Node, description: str) -> None:
        """Records a decision that can give a node any declared value, such as new tags or a lifted hold."""
        self._causes.record_reversal(f"{description} at {self._world.now_ms}", node=node.name)

    def note_finished(self, node: Node, desired: Spec) -> None:
        """Records that all rollouts have finished. No decision so far can change an up-to-date component again."""
        for name, component in node.components.items():
            if component.runs(desired.get(name, {})):
                self._causes.use_up(node.name, name)

    def check(self, node: Node) -> None:
        """Raises `InvariantViolated` if a node has changed without a cause since the last call."""
        for kind in sorted((self._rollouts.fleet.history.faults & REVERSING_FAULTS.keys()) - self._recorded_faults):
            self._recorded_faults.add(kind)
            self._causes.record_reversal(REVERSING_FAULTS[kind])
        content = _flatten({name: component.values for name, component in node.components.items()})
        try:
            for explanation in self._causes.record_content(node.name, content):
                count_examination("I43")
                self._world.trace(explanation)
        except UncausedChange as error:
            raise InvariantViolated("I43", str(error)) from None


def _flatten(spec: Spec) -> Content:
    return {f"{name}.{key}": value for name, values in spec.items() for key, value in values.items()}
