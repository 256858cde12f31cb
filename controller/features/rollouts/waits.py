"""Describes the connected nodes that hold their wave, because their update cannot start yet."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final

import numpy as np

from controller.features.rollouts.counts import ACTIVE
from controller.features.rollouts.groups import find_rollout_group_wait
from controller.features.rollouts.nodes import RolloutSelection
from controller.features.rollouts.rollout import Rollout
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.desired_state import DesiredStates
from controller.fleet.assignment.record import find_step_in_progress, read_assignment
from controller.fleet.assignment.soaks import find_step_soak
from controller.fleet.domain_rules import find_observe_only_domain
from controller.fleet.state_view import StateView
from controller.readmodel.redundancy_groups import GroupIndex
from souverix.internal.v1.records_pb2 import WaveWait

#: The maximum length of each string in a `WaveWait`. An example can contain a freeze's reason.
MAX_EXAMPLE_LENGTH: Final = 400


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
    domain, node, now_ms = rollout.domain_rollout.domain, selection.node_id(index), selection.snapshot.now_ms
    touched = selection.classes[selection.class_indexes[index]].touched
    step = find_step_in_progress(read_assignment(state_view, domain, f"nodes/{node}"))
    if step is not None and step.source != rollout.domain_rollout.name:
        return WaveWait(example=f"{node} until {step.source} has updated it")
    assigned_node = Assignments(state_view, domain).read_node(f"nodes/{node}")
    if soak := find_step_soak(assigned_node, rollout.domain_rollout.name, now_ms):
        return WaveWait(example=f"{node}, because of {soak.describe()}")
    reasons, until_ms = DesiredStates(state_view).check_change(domain, node, now_ms)
    if not reasons and (
        group_wait := find_rollout_group_wait(state_view, groups, rollout.domain_rollout, node, touched, now_ms)
    ):
        example = f"{node}, because {group_wait.describe(state_view, domain)}"
        if any(why.is_change for why in group_wait.blockers.values()):
            return WaveWait(example=example)
        advice = "repair the group, or accept an outage with `souverixctl rollout override --group`"
        return WaveWait(example=f"{example}; {advice}", needs_user=True)
    if not reasons:
        return WaveWait(example=node)  # The wait has just ended.
    if until_ms is None:
        wait = WaveWait(example=f"{node}, because {'; '.join(reasons)}", needs_user=True)
        if observed := find_observe_only_domain(state_view, domain):
            wait.remedy = f"to proceed, run `souverixctl set domain {observed} --no-observe-only`"
        return wait
    until = datetime.fromtimestamp(until_ms // 1000, UTC)
    return WaveWait(example=f"{node} until {until:%Y-%m-%dT%H:%M:%SZ}, because {'; '.join(reasons)}")
