"""Explains why the nodes of a rollout wait, and summarizes those that hold their wave."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final

import numpy as np

from controller.features.rollouts.counts import ACTIVE
from controller.features.rollouts.nodes import RolloutSelection
from controller.features.rollouts.rollout import Rollout
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.gate.case import Wait
from controller.fleet.gate.changes import propose_job_step, propose_step
from controller.fleet.gate.rules import Gate
from controller.fleet.state_view import StateView
from controller.readmodel.redundancy_groups import GroupIndex
from souverix.internal.v1.records_pb2 import WaveWait
from souverix.v1 import drift_pb2

#: The maximum length of each string in a `WaveWait`. An example can contain a freeze's reason.
MAX_EXAMPLE_LENGTH: Final = 400

#: The waits that end without a user, although their end is unknown. Those that a rollout's state shows are among them.
_TRANSIENT_REASONS: Final = (
    drift_pb2.WAIT_REASON_OTHER_UPDATE,
    drift_pb2.WAIT_REASON_SOAK,
    drift_pb2.WAIT_REASON_ASSIGNMENT,
    drift_pb2.WAIT_REASON_BACKLOG_HOLD,
    drift_pb2.WAIT_REASON_PAUSE,
    drift_pb2.WAIT_REASON_ABORT,
)


def find_step_waits(
    gate: Gate, assignments: Assignments, rollout: Rollout, selection: RolloutSelection, index: int
) -> list[Wait]:
    """Asks the gate about the next step of the node at `index`."""
    node, node_class = assignments.read_node(f"nodes/{selection.node_id(index)}"), selection.get_class(index)
    if rollout.job:
        return gate.find_waits(node, propose_job_step(rollout.job))
    revision = node_class.revision if node_class.may_step else rollout.target
    return gate.find_waits(node, propose_step(node, rollout.domain_rollout.name, revision))


def explain_turn(rollout: Rollout, selection: RolloutSelection, index: int) -> Wait | None:
    """Returns why it is not the turn of the node at `index`, for which the gate has no wait, or None."""
    node_class = selection.get_class(index)
    if rollout.is_withheld:
        return Wait(drift_pb2.WAIT_REASON_WAVE, "the job has not passed all waves upstream")
    if not node_class.may_step:
        return Wait(drift_pb2.WAIT_REASON_WAVE, f"wave {selection.waves[index] + 1} has not started")
    if selection.awaits_earlier_wave()[index]:
        message = f"waiting for wave {selection.open_wave_count} in {rollout.domain_rollout.domain}"
        return Wait(drift_pb2.WAIT_REASON_WAVE, message)
    if selection.in_state("deferred")[index]:
        message = "the node does not match the strategy's condition"
        return Wait(drift_pb2.WAIT_REASON_CONDITION, message) if rollout.strategy.condition else None
    if node_class.needs_update and not node_class.has_slot:
        return Wait(drift_pb2.WAIT_REASON_SLOT, "waiting for a slot in the budget")
    return None


def describe_waits(
    state_view: StateView, rollout: Rollout, selection: RolloutSelection, group_index: GroupIndex
) -> Iterator[WaveWait]:
    """Yields a summary of each wave in which some of a domain's own nodes are waiting."""
    indexes = selection.waiting_indexes
    if not len(indexes):
        return
    groups = np.unique(selection.waves[indexes], return_index=True, return_counts=True)
    for wave, first, node_count in zip(*(array.tolist() for array in groups), strict=True):
        wait = _explain_node(state_view, rollout, group_index, selection, indexes[first])
        wait.wave, wait.node_count = wave, node_count
        yield wait


def describe_blocking_wait(
    state_view: StateView, rollout: Rollout, selection: RolloutSelection, group_index: GroupIndex
) -> WaveWait | None:
    """Returns the wait that keeps a domain's available nodes of an open wave from starting, or None."""
    wave, indexes = selection.open_wave_count - 1, selection.waiting_indexes
    indexes = indexes[selection.waves[indexes] == wave]
    if not len(indexes) or selection.in_state(*ACTIVE)[selection.waves == wave].any():
        return None
    if not (selection.in_state("ready") & selection.flag_mask("may_step") & selection.awaits_earlier_wave()).any():
        return None
    wait = _explain_node(state_view, rollout, group_index, selection, indexes[0])
    wait.example = f"later waves of {rollout.domain_rollout.domain} wait for {wait.example}"
    return wait


def select_blocking_wait(waits: Iterable[WaveWait]) -> WaveWait | None:
    """Returns one of several blocking waits. All of them must end, so one that needs a user is preferred."""
    wait = max(waits, key=lambda wait: wait.needs_user, default=None)
    return wait and _truncate(wait)


def merge_waits(waits: Iterable[WaveWait], wave_count: int) -> list[WaveWait]:
    """Combines the waits of several domains into one for each wave, in wave order.

    Extra waves from an older strategy are added to the last wave. An example that will end by itself is preferred,
    because one updated node lets the wave pass.
    """
    merged: dict[int, WaveWait] = {}
    for wait in sorted(waits, key=lambda wait: wait.needs_user):
        wave = min(wait.wave, wave_count - 1)
        merged.setdefault(wave, _truncate(wait, wave)).node_count += wait.node_count
    return [merged[wave] for wave in sorted(merged)]


def _truncate(wait: WaveWait, wave: int = 0) -> WaveWait:
    """Returns a wait's description without its count, and with strings of a bounded length."""
    return WaveWait(
        wave=wave,
        example=wait.example[:MAX_EXAMPLE_LENGTH],
        needs_user=wait.needs_user,
        remedy=wait.remedy[:MAX_EXAMPLE_LENGTH],
    )


def _explain_node(
    state_view: StateView, rollout: Rollout, groups: GroupIndex, selection: RolloutSelection, index: int
) -> WaveWait:
    """Returns a wait with the fields that describe one waiting node of `selection`."""
    node, gate = selection.node_id(index), Gate(state_view, groups.find_nodes, selection.snapshot.now_ms)
    waits = find_step_waits(gate, Assignments(state_view, rollout.domain_rollout.domain), rollout, selection, index)
    if not waits:
        return WaveWait(example=node)  # The wait has just ended.
    end_ms = max((wait.end_ms or 0 for wait in waits if wait.reason != drift_pb2.WAIT_REASON_SOAK), default=0)
    until = f" until {datetime.fromtimestamp(end_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}" if end_ms else ""
    lasting_wait = next(filter(_needs_user, waits), None)
    messages = [wait.message for wait in waits]
    # No exception lifts observe-only mode, so the general advice does not apply.
    remedy = next((wait.remedy for wait in waits if wait.reason == drift_pb2.WAIT_REASON_OBSERVE_ONLY), "")
    if lasting_wait and lasting_wait.group:
        messages.append("repair the group, or accept an outage with `souverixctl rollout override --group`")
    return WaveWait(
        example=f"{node}{'' if lasting_wait else until}, because {'; '.join(messages)}",
        needs_user=lasting_wait is not None,
        remedy=remedy and f"to proceed, run `{remedy}`",
    )


def _needs_user(wait: Wait) -> bool:
    """Returns whether a wait lasts until someone acts."""
    if wait.group is not None:
        return not any(why.is_change for why in wait.group.blockers.values())
    return wait.end_ms is None and wait.reason not in _TRANSIENT_REASONS
