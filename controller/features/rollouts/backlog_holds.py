"""Finds the nodes whose rollout steps wait for the rest of a sync backlog or bundle.

These nodes stay ready instead of being deferred, so that their wave does not pass without them.
`controller/fleet/assignment/backlog_holds.py` has the rules.
"""

import numpy as np

from controller.features.rollouts.nodes import NodeClass, RolloutSelection
from controller.features.rollouts.rollout import Rollout
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.backlog_holds import find_node_holds, holds_node
from federation.state.state import FederationState


def find_held_nodes(state: FederationState, rollout: Rollout, selection: RolloutSelection) -> Rows:
    """Returns the indexes of the nodes in `selection` that could start a step, but are held."""
    domain, name = rollout.domain_rollout.domain, rollout.domain_rollout.name
    assignments = Assignments(state, domain)
    rollout_holds = assignments.find_step_holds(name, is_rollback=False)
    rollback_holds = assignments.find_step_holds(name, is_rollback=True)
    edits = assignments.get_held_edits()
    edited_names = {name for edit in edits for spec in edit.specs for name in spec.components}

    def is_held(index: int) -> bool:
        subject, node_class = f"nodes/{selection.node_id(index)}", selection.classes[selection.class_indexes[index]]
        if holds_node(state, domain, subject, rollback_holds if node_class.is_rollback else rollout_holds):
            return True
        if rollout.job:
            return False
        # Reading a node is too slow to do for all nodes of an unrelated rollout.
        if not (_touches(node_class, edited_names) or find_node_holds(state, domain, subject)):
            return False
        return _touches(node_class, assignments.read_node(subject).find_backlog_held_components())

    # A held node leaves its turn to another member of its redundancy group, so all members must be checked.
    candidates = np.flatnonzero(selection._replace(group_limits=None).startable())
    return np.array(list(filter(is_held, candidates.tolist())), np.int64)


def _touches(node_class: NodeClass, names: set[str]) -> bool:
    """Returns whether a node's next step may change one of the named components."""
    return bool(names) and (node_class.touched is None or not names.isdisjoint(node_class.touched))
