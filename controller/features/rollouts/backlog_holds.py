"""Finds the nodes whose rollout steps wait for the rest of a sync backlog or bundle.

These nodes stay ready instead of being deferred, so that their wave does not pass without them.
`controller/fleet/assignment/backlog_holds.py` has the rules.
"""

from __future__ import annotations

import numpy as np

from controller.features.rollouts.nodes import RolloutSelection
from controller.features.rollouts.rollout import Rollout
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.backlog_holds import find_node_holds, find_rollout_holds, holds_node
from federation.state.state import FederationState


def find_held_nodes(state: FederationState, rollout: Rollout, selection: RolloutSelection) -> Rows:
    """Returns the indexes of the nodes in `selection` that could start a step, but are held."""
    domain, history = rollout.domain_rollout.domain, rollout.history
    revisions = [revision.rollout for revision in history.revisions] if history else filter(None, [rollout.id])
    rollout_holds = find_rollout_holds(state, rollout.domain_rollout, revisions)
    assignments = Assignments(state, domain)

    def is_held(index: int) -> bool:
        subject, node_class = f"nodes/{selection.node_id(index)}", selection.classes[selection.class_indexes[index]]
        if not node_class.is_rollback and holds_node(state, domain, subject, rollout_holds):
            return True
        if rollout.job or not (assignments.get_held_edits() or find_node_holds(state, domain, subject)):
            return False
        held_names = assignments.read_node(subject).find_backlog_held_components()
        return bool(held_names) and (node_class.touched is None or not held_names.isdisjoint(node_class.touched))

    return np.array(list(filter(is_held, np.flatnonzero(selection.startable()).tolist())), np.int64)
