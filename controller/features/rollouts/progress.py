"""The owner's decisions: which waves are open, which node is the canary, and when a revision becomes stable.

No later wave opens until a node that the revision changed has soaked. A revision that changes no node cannot produce
this evidence. It becomes stable only when every node holds it, because until then another policy's step could uncover
its untested values.
"""

from __future__ import annotations

from typing import Final

from controller.features.rollouts.counts import (
    ACTIVE,
    FAILED,
    IN_PROGRESS,
    NODE_STATES,
    UNFINISHED,
    total,
)
from controller.features.rollouts.rollout import Rollout
from controller.features.rollouts.states import HELD, Situation, state_in
from controller.features.rollouts.verdict import name_of, others_in, why_not_next
from controller.fleet.rollouts.strategy import budget_of
from souverix.formatting import counted
from souverix.internal.v1.facts_pb2 import RolloutRun
from souverix.v1 import rollout_pb2

#: How many named canaries a record keeps. Another node is named only when all of them are unavailable.
MAX_CANARIES: Final = 8


def advance(run: RolloutRun, rollout: Rollout) -> bool:
    """Opens the waves that may open, or sets the reason why not. Returns whether the target has become stable.

    `run` is the owner's record with up-to-date counts, and is modified in place.
    """
    if run.awaited_domains:
        run.reason = f"no report yet from {counted(run.awaited_domains, 'domain')}"
        return False
    if not has_evidence(run):
        return _advance_without_evidence(run, rollout)
    waves = rollout.strategy.waves
    for index in range(run.released_waves - 1, len(waves)):
        missing = why_not_next(waves[index], run.waves[index])
        # A minimum that cannot be reached does not matter if no node is left to protect.
        if missing and (run.has_changes or run.silent_domains or total(run.waves, *IN_PROGRESS)):
            run.reason = f"{name_of(waves[index], index)}: {missing}"
            run.is_stalled = not (run.expects_nodes or total(run.waves[: index + 1], *ACTIVE))
            return False
        run.released_waves += 1
    return not total(run.waves, *ACTIVE)


def has_evidence(run: RolloutRun) -> bool:
    """Returns whether a node that the target changed has soaked, and has not failed since."""
    return total(run.waves, "succeeded") > 0


def _advance_without_evidence(run: RolloutRun, rollout: Rollout) -> bool:
    waves, candidate = rollout.strategy.waves, run.candidate
    if candidate.node:
        if candidate.wave >= run.released_waves and candidate.node not in run.canaries:
            run.canaries[:] = [*run.canaries, candidate.node][-MAX_CANARIES:]
        if candidate.is_unreachable:
            run.reason = f"the canary {candidate.node} is in a disconnected domain"
        elif waves:
            run.reason = f"{name_of(waves[0], 0)}: waiting for the first node to update and soak"
        return False
    if not (run.has_changes or run.silent_domains or total(run.waves, *FAILED)):
        run.changes_nothing = True
        if not total(run.waves, "deferred"):
            return not total(run.waves, *UNFINISHED)
    run.reason = f"no node is available as a canary{others_in(run.waves)}"
    if run.silent_domains:
        run.reason += f"; no report yet from {counted(run.silent_domains, 'domain')}"
    run.is_stalled = not run.expects_nodes
    return False


def is_complete(run: RolloutRun) -> bool:
    """Returns whether every domain in a subtree has reported that the target is stable and that all nodes hold it."""
    return run.is_stable and not total(run.waves, *UNFINISHED)


def set_state(
    run: RolloutRun, rollout: Rollout, blocker: str = "", changed_release: str = ""
) -> None:
    """Sets the state of the owner's record, and whether it needs a user. See `Surroundings` for the last parameters."""
    run.state, reason = state_in(
        Situation(rollout, is_complete(run) and not blocker, changed_release=changed_release)
    )
    if run.state in HELD:
        run.reason = reason
        run.is_stalled = bool(reason) and run.state != rollout_pb2.ROLLOUT_STATE_ABORTED
        if rollout.is_aborted and (starved := _why_starved(run, rollout)):
            run.reason, run.is_stalled = f"the rollback cannot continue: {starved}", True
    elif run.state == rollout_pb2.ROLLOUT_STATE_COMPLETED:
        if rollout.job and not total(run.waves, *NODE_STATES):
            run.reason = "no node matched"
    elif reason := blocker or _why_starved(run, rollout):
        run.reason, run.is_stalled = reason, True


def _why_starved(run: RolloutRun, rollout: Rollout) -> str:
    """Returns why nodes are waiting for slots that will not become free on their own, or an empty string."""
    # While more slots are in use than the budget covers, descendants do not ask for any.
    needs_slots = run.needed or (run.uncovered and total(run.waves, "ready"))
    if not needs_slots or total(run.waves, *IN_PROGRESS):
        return ""
    if run.withholding_domains:
        return (
            f"a disconnected or replaced controller of {', '.join(run.withholding_domains)} holds the slots; raise "
            "maxUnavailable, or resume the rollout if that controller was replaced"
        )
    if run.used >= budget_of(rollout.strategy) and total(run.waves, "stuck", "silent", "deferred"):
        return "nodes that are down hold all slots; repair them, or raise maxUnavailable"
    return ""
