"""Keeps a revision that was aborted or is being undone from spreading.

Invariant: a component never gets a value that the abort or undo reverts. It keeps what it runs instead.

A pin can outlast the decision: an undo proceeds in waves, and may await approval. For example, version 2.0 is stable
and is being undone to 1.0:

    a node that has 2.0 pinned    result
    runs 2.0                      Other edits are delivered as usual. The node waits for its wave.
    has drifted from 2.0          Its drift is not corrected. The node waits for its wave.
    has never applied 2.0         It gets the undo's revision without a step, once that is approved.
"""

from collections.abc import Iterator
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.record import ON_TRACK, find_step
from controller.fleet.assignment.rules import choose_first_revision, id_or_empty
from controller.fleet.desired.effective import EffectiveState
from controller.fleet.documents import changed_paths, get_value
from controller.fleet.revisions.revision import Revision
from souverix.internal.v1.assignment_pb2 import StepComponent
from souverix.v1.node_pb2 import ComponentSpec


class UnwantedRevision(NamedTuple):
    """A revision that would give a node values which an abort or an undo reverts."""

    policy: str
    revision: Revision
    #: None if the revision was aborted.
    undo: Revision | None
    components: frozenset[str]

    def describe(self) -> str:
        """Returns the reason that users see."""
        name = f"revision {self.revision.id} of {self.policy}"
        if self.undo is None:
            return f"{name} was aborted"
        return f"{name} is being undone{'' if self.undo.is_approved else ', and the undo awaits approval'}"


def find_unwanted_revisions(node: AssignedNode, policy: str = "", revision: str = "") -> list[UnwantedRevision]:
    """Returns the unwanted revisions in a node's assigned state, or in its state after a step of `policy`.

    A rollback never waits. A step that leaves an undone revision ignores other policies, or two undos could deadlock.
    """
    if not policy:
        return list(_iter_unwanted(node, node.effective, {}))
    unwanted = list(_iter_unwanted(node, node.effective_with(policy, revision), {policy: revision}))
    pinned = node.assignments.revision(policy, node.pinned_revision(policy)) if unwanted else None
    if pinned is not None and pinned.is_aborted:
        return []
    if pinned is not None and node.assignments.histories[policy].find_undo(pinned):
        return [item for item in unwanted if item.policy == policy]
    return unwanted


def explain_unwanted_step(node: AssignedNode, policy: str, revision: str, components: list[str]) -> str:
    """Returns why a step that updates `components` would spread an undone revision, or an empty string."""
    unwanted = find_unwanted_revisions(node, policy, revision) if components else ()
    return next((item.describe() for item in unwanted if not item.components.isdisjoint(components)), "")


def find_replacement_pin(node: AssignedNode) -> tuple[str, str] | None:
    """Returns a policy and the revision that replaces an undone pin which the node has never applied, or None.

    The pin would have been delivered without a step, so its replacement needs none either. A failed step is repaired by
    the rollout instead.
    """
    for policy, pinned, undo, names in find_unwanted_revisions(node):
        history, step = node.assignments.staged.get(policy), find_step(node.record, policy)
        if history is None or undo is None or (step is not None and step.state not in ON_TRACK):
            continue
        first = choose_first_revision(history)
        if first is None or not history.is_older(pinned, first) or history.find_undo(first):
            continue
        if not (names.isdisjoint(node.unapplied_components()) or node.explain_blocked_update(policy, first.id)):
            return policy, first.id
    return None


def _iter_unwanted(node: AssignedNode, state: EffectiveState, revisions: dict[str, str]) -> Iterator[UnwantedRevision]:
    """`state` is the node's assigned state with `revisions` instead of its pins."""
    for selected in state.policies:
        policy = selected.name
        history, revision = node.assignments.histories[policy], node.assignments.revision(policy, selected.revision)
        if revision is None:
            continue
        undo = None if revision.is_aborted else history.find_undo(revision)
        if not (undo or revision.is_aborted):
            continue
        wanted_specs = node.merge_with(revisions | {policy: id_or_empty(undo or history.stable)}).desired.components
        names = frozenset(
            name
            for name, spec in state.desired.components.items()
            if _adds_unwanted_value(node, name, spec, wanted_specs.get(name, ComponentSpec()))
        )
        if names:
            yield UnwantedRevision(policy, revision, undo, names)


def _adds_unwanted_value(node: AssignedNode, name: str, spec: ComponentSpec, wanted: ComponentSpec) -> bool:
    """Returns whether `spec` has a value that differs from `wanted`, and that the component does not run yet."""
    report = node.report
    if spec == wanted or (expected := report.expected_state(name, spec)) is None:
        return False
    unwanted = StepComponent(
        name=name,
        version="" if spec.target_version == wanted.target_version else spec.target_version,
        updater="" if spec.updater == wanted.updater else spec.updater,
    )
    if not report.matches_all([unwanted]):
        return True
    state, document = report.get_component_state(name), spec.configuration
    if expected.config_hash in ("", state.config_hash):
        return False
    paths = (*changed_paths(wanted.configuration, document), *changed_paths(document, wanted.configuration))
    return any(get_value(document, keys) != get_value(state.configuration, keys) for keys in paths)
