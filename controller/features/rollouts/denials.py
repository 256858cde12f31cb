"""Remembers the nodes whose steps the gate has denied, for a reason that the read model's columns do not show.

An example is the brake of another policy. Such a node counts as deferred, so it takes no slot from another node, and
its wave can say what it waits for.
"""

from itertools import islice
from typing import Final

import numpy as np

from controller.features.rollouts.nodes import RolloutSelection
from controller.features.rollouts.rollout import Rollout
from controller.features.rollouts.waits import find_step_waits
from controller.features.rollouts.waves import Mask
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.gate.rules import Gate
from controller.fleet.state_view import StateView
from controller.readmodel.redundancy_groups import GroupIndex

#: The maximum number of nodes about which one decision asks the gate again, and the longest time between decisions.
MAX_RECHECKS: Final = 32
RECHECK_MS: Final = 5_000


class Denials:
    """The denied nodes of one domain rollout."""

    def __init__(self, state_view: StateView, rollout: Rollout, groups: GroupIndex) -> None:
        self._state_view, self._rollout, self._groups = state_view, rollout, groups
        #: Least recently checked first.
        self._rows: dict[int, None] = {}

    def add(self, row: int) -> None:
        """Records a denial of the node in a row of the read model."""
        self._rows[row] = None

    def find_recheck_ms(self, now_ms: int) -> int | None:
        """Returns when `recheck` is due at the latest, or None."""
        return now_ms + RECHECK_MS if self._rows else None

    def recheck(self, selection: RolloutSelection) -> Mask:
        """Returns a mask of the ready nodes that are still denied. The nodes take turns in asking the gate."""
        is_denied = np.zeros(len(selection.rows), np.bool_)
        if not self._rows:
            return is_denied
        is_known = np.isin(selection.rows, list(self._rows)) & selection.in_state("ready")
        indexes = dict(zip(selection.rows[is_known].tolist(), np.flatnonzero(is_known).tolist(), strict=True))
        self._rows = {row: None for row in self._rows if row in indexes}
        gate = Gate(self._state_view, self._groups.find_nodes, selection.snapshot.now_ms)
        assignments = Assignments(self._state_view, self._rollout.domain_rollout.domain)
        for row in list(islice(self._rows, MAX_RECHECKS)):
            del self._rows[row]
            if find_step_waits(gate, assignments, self._rollout, selection, indexes[row]):
                self.add(row)
        is_denied[[indexes[row] for row in self._rows]] = True
        return is_denied
