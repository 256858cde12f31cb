"""The code that evaluates a whole domain at once proposes exactly the steps that the gate admits.

A node that it dropped would wait without a reason, and one that the gate rejects would be proposed forever.
"""

from hypothesis import example, given
from hypothesis import strategies as st

from controller.features.rollouts.backlog_holds import find_held_nodes
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import read_rollout
from controller.features.rollouts.waits import find_step_waits
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.gate.rules import Gate
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.readmodel.changes import Changes
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.snapshot import Snapshot
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.fleet.gate.situations import Situation

#: What the node has been through, and what happens afterwards.
HISTORIES = ("other_update", "soak", "failure", "restore_hold", "guard", "release", "approval", "replacement")
EVENTS = (
    *("assignment", "abort", "pause", "backlog_hold", "quarantine", "maintenance", "offline"),
    *("observe_only", "freeze", "window", "constraint", "version_skew", "group"),
)


@example(["failure"], ["abort", "version_skew"])
@given(st.lists(st.sampled_from(HISTORIES), max_size=1), st.lists(st.sampled_from(EVENTS), max_size=2, unique=True))
def test_a_step_is_proposed_if_and_only_if_the_gate_admits_it(history: list[str], events: list[str]) -> None:
    situation = Situation()
    for name in (*history, *sorted(events, key=lambda name: name != "pause")):
        getattr(situation, name)()
    state, now_ms = situation.site.root.state, situation.site.root.now_ms
    index = LiveColumns(state, Changes(), lambda: now_ms)
    index.start()
    while index.refresh_slice(64):
        pass
    rollout = read_rollout(state, DomainRollout("a", ROOT, "policies/base"))

    selection = RolloutNodes(state, rollout).select(Snapshot(index.columns, now_ms, {}), groups=index.groups)
    selection = selection._replace(held_indexes=find_held_nodes(state, rollout, selection))

    gate = Gate(state, index.groups.find_nodes, now_ms)
    for position, is_proposed in enumerate(selection.startable().tolist()):
        if selection.get_class(position).is_behind:
            waits = find_step_waits(gate, Assignments(state, "a"), rollout, selection, position)
            assert is_proposed == (not waits), waits
