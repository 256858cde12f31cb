"""Advances a rollout in its owner domain: opens waves, picks canaries, and decides when a revision is stable.

Invariant: the second wave opens only after the revision has changed at least one node and that node has stayed healthy
for the soak time. For example, if all nodes in the first wave are offline, a node from a later wave becomes the canary,
and the remaining nodes wait for its result.

A revision that changes no nodes cannot be tested this way. It becomes stable only when it is assigned to every node,
because until then another policy's rollout could expose its untested values.
"""

from __future__ import annotations

from typing import Final

from controller.features.rollouts.counts import (
    ACTIVE,
    FAILED,
    IN_PROGRESS,
    NODE_STATES,
    UNFINISHED,
    count_nodes,
)
from controller.features.rollouts.rollout import Rollout
from controller.features.rollouts.states import AWAITING_USER, RolloutConditions, derive_state
from controller.features.rollouts.verdict import (
    explain_unfinished_wave,
    format_other_counts,
    wave_display_name,
)
from controller.fleet.rollouts.strategy import disruption_budget
from souverix.formatting import format_count
from souverix.internal.v1.facts_pb2 import RolloutRun
from souverix.v1 import rollout_pb2

#: The maximum number of canaries stored in a run record. A new canary is picked only if all others are unavailable.
MAX_CANARIES: Final = 8


def advance_waves(run: RolloutRun, rollout: Rollout) -> bool:
    """Opens as many waves as possible, and returns whether the target revision has become stable.

    `run` is the owner domain's record with up-to-date counts, and is modified in place. If the next wave cannot open,
    `run.reason` explains why.
    """
    if run.awaited_domains:
        run.reason = f"no report yet from {format_count(run.awaited_domains, 'domain')}"
        return False
    if not has_successful_canary(run):
        return _advance_before_canary(run, rollout)
    waves = rollout.strategy.waves
    for index in range(run.released_waves - 1, len(waves)):
        shortfall = explain_unfinished_wave(waves[index], run.waves[index])
        # Ignore a wave's unmet minimum if there are no more nodes to update.
        if shortfall and (
            run.has_changes or run.silent_domains or count_nodes(run.waves, *IN_PROGRESS)
        ):
            run.reason = f"{wave_display_name(waves[index], index)}: {shortfall}"
            run.is_stalled = not (run.expects_nodes or count_nodes(run.waves[: index + 1], *ACTIVE))
            return False
        run.released_waves += 1
    return not count_nodes(run.waves, *ACTIVE)


def has_successful_canary(run: RolloutRun) -> bool:
    """Returns whether any node was updated to the target revision, completed its soak time, and is still healthy."""
    return count_nodes(run.waves, "succeeded") > 0


def _advance_before_canary(run: RolloutRun, rollout: Rollout) -> bool:
    """Picks a canary for a rollout that has not successfully updated any node yet. Returns True if the revision
    is stable because it changes no nodes.
    """
    waves, candidate = rollout.strategy.waves, run.candidate
    if candidate.node:
        if candidate.wave >= run.released_waves and candidate.node not in run.canaries:
            run.canaries[:] = [*run.canaries, candidate.node][-MAX_CANARIES:]
        if candidate.is_unreachable:
            run.reason = f"the canary {candidate.node} is in a disconnected domain"
        elif waves:
            run.reason = (
                f"{wave_display_name(waves[0], 0)}: waiting for the first node to update and soak"
            )
        return False
    if not (run.has_changes or run.silent_domains or count_nodes(run.waves, *FAILED)):
        run.changes_nothing = True
        if not count_nodes(run.waves, "deferred"):
            return not count_nodes(run.waves, *UNFINISHED)
    run.reason = f"no node is available as a canary{format_other_counts(run.waves)}"
    if run.silent_domains:
        run.reason += f"; no report yet from {format_count(run.silent_domains, 'domain')}"
    run.is_stalled = not run.expects_nodes
    return False


def is_complete(run: RolloutRun) -> bool:
    """Returns whether every domain in a subtree reports that the target revision is stable and assigned to
    all nodes.
    """
    return run.is_stable and not count_nodes(run.waves, *UNFINISHED)


def set_state(
    run: RolloutRun, rollout: Rollout, blocker: str = "", changed_release: str = ""
) -> None:
    """Sets a rollout's state and reason, and flags it as stalled if it needs user action.

    Args:
        run: The owner domain's run record, which is modified in place.
        rollout: The rollout as the owner domain sees it.
        blocker: Why some nodes are waiting for a missing release, if any are.
        changed_release: Describes a release whose digest has changed since the revision was created, if any has.
    """
    run.state, reason = derive_state(
        RolloutConditions(
            rollout, is_complete(run) and not blocker, changed_release=changed_release
        )
    )
    if run.state in AWAITING_USER:
        run.reason = reason
        run.is_stalled = bool(reason) and run.state != rollout_pb2.ROLLOUT_STATE_ABORTED
        if rollout.is_aborted and (starvation_reason := _explain_starvation(run, rollout)):
            run.reason, run.is_stalled = f"the rollback cannot continue: {starvation_reason}", True
    elif run.state == rollout_pb2.ROLLOUT_STATE_COMPLETED:
        if rollout.job and not count_nodes(run.waves, *NODE_STATES):
            run.reason = "no node matched"
    elif reason := blocker or _explain_starvation(run, rollout):
        run.reason, run.is_stalled = reason, True


def _explain_starvation(run: RolloutRun, rollout: Rollout) -> str:
    """Explains why the rollout cannot obtain disruption budget slots without user action, or returns "" if it can."""
    # Descendants stop requesting slots while the budget is exceeded, so check for ready nodes as well.
    needs_slots = run.needed or (run.uncovered and count_nodes(run.waves, "ready"))
    if not needs_slots or count_nodes(run.waves, *IN_PROGRESS):
        return ""
    if run.withholding_domains:
        return (
            "the disruption budget is reserved by a disconnected or replaced controller of "
            f"{', '.join(run.withholding_domains)}; raise maxUnavailable, or resume the rollout if "
            "that controller was replaced"
        )
    if run.used >= disruption_budget(rollout.strategy) and count_nodes(
        run.waves, "stuck", "silent", "deferred"
    ):
        return "the disruption budget is exhausted by nodes that are down; repair them or raise maxUnavailable"
    return ""
