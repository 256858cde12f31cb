"""Advances a rollout in a lead domain: opens waves, picks canaries, and decides when a revision has passed all waves.

Invariant: the second wave opens only after the revision has changed at least one node and that node has stayed healthy
for the soak time. For example, if all nodes in a first wave of 5 % are offline, a node from a later wave becomes the
canary, and the remaining nodes wait for its result. A first wave with a filter never borrows a canary, because its
author has chosen which nodes may take the risk. For the same reason, the repair of a node in a later wave, which does
not wait for its wave, is no evidence for the first wave.

Invariant: a wave that cannot start has not passed. For example, the lab is updated at noon, and production only at
night. The pilot wave holds the later waves and the promotion until one of its nodes has soaked.

A revision that changes no nodes cannot be tested this way. It becomes stable only when it is assigned to every node,
because until then another policy's rollout could expose its untested values.

A strategy is written for the whole fleet, so an air-gapped site may lack the nodes that a wave asks for. A site
therefore picks a single canary from its earliest wave that has one, and passes a wave that has run out of nodes.
"""

from __future__ import annotations

from typing import Final

from controller.features.rollouts.counts import ACTIVE, FAILED, IN_PROGRESS, UNFINISHED, count_nodes
from controller.features.rollouts.rollout import Rollout
from controller.features.rollouts.states import AWAITING_USER, RolloutConditions, derive_state
from controller.features.rollouts.verdict import (
    explain_unfinished_wave,
    format_other_counts,
    is_held_by_waiting_nodes,
    wave_display_name,
)
from controller.fleet.rollouts.strategy import disruption_budget
from souverix.formatting import format_count
from souverix.internal.v1.records_pb2 import RolloutRun
from souverix.v1 import rollout_pb2

#: The maximum number of canaries stored in a run record. A new canary is picked only if all others are unavailable.
MAX_CANARIES: Final = 8


def advance_waves(run: RolloutRun, rollout: Rollout) -> bool:
    """Opens as many waves as possible, and returns whether the target revision has become stable.

    `run` is the lead domain's record with up-to-date counts, and is modified in place. If the next wave cannot open,
    `run.reason` explains why.
    """
    if run.awaited_domains:
        run.reason = f"no report yet from {format_count(run.awaited_domains, 'domain')}"
        return False
    if not has_successful_canary(run, rollout):
        return _advance_before_canary(run, rollout)
    waves, run.released_waves = rollout.strategy.waves, max(1, run.released_waves)
    # A wave that passed while its nodes were offline holds the rollout again if they return and must wait.
    passed_waves = () if rollout.skips_waves else range(run.released_waves - 1)
    if any(_hold_for_waiting_nodes(run, rollout, index) for index in passed_waves):
        return False
    for index in range(run.released_waves - 1, len(waves)):
        if _hold_for_waiting_nodes(run, rollout, index):
            return False
        shortfall = explain_unfinished_wave(waves[index], run.waves[index])
        # Ignore a wave's unmet minimum if there are no more nodes to update.
        has_more_nodes = (
            count_nodes([run.waves[index]], *ACTIVE)
            if rollout.site
            else run.has_changes or run.silent_domains or count_nodes(run.waves, *IN_PROGRESS)
        )
        if shortfall and has_more_nodes:
            run.reason = f"{wave_display_name(waves[index], index)}: {shortfall}"
            run.is_stalled = not count_nodes(run.waves[: index + 1], *ACTIVE)
            return False
        run.released_waves += 1
    if count_nodes(run.waves, *ACTIVE):
        return False
    return rollout.skips_waves or not _hold_for_waiting_nodes(run, rollout, len(waves))


def has_successful_canary(run: RolloutRun, rollout: Rollout) -> bool:
    """Returns whether a node was updated to the target revision, completed its soak time, and is still healthy.

    Until a first wave with a filter has passed, only its own nodes count.
    """
    is_any_wave = run.released_waves > 1 or _may_borrow_canary(rollout)
    return count_nodes(run.waves if is_any_wave else run.waves[:1], "succeeded") > 0


def _may_borrow_canary(rollout: Rollout) -> bool:
    waves = rollout.strategy.waves
    return rollout.skips_waves or bool(rollout.site) or not (waves and waves[0].node_filter)


def _advance_before_canary(run: RolloutRun, rollout: Rollout) -> bool:
    """Picks a canary for a rollout that has not successfully updated any node yet. Returns True if the revision
    is stable because it changes no nodes.
    """
    waves, candidate = rollout.strategy.waves, run.candidate
    needs_borrowing = candidate.wave >= run.released_waves and candidate.node not in run.canaries
    is_site_testing = rollout.site and count_nodes(run.waves, *IN_PROGRESS)
    if candidate.node and (is_site_testing or not needs_borrowing):
        _await_canary(run, rollout)
        return False
    if not (candidate.node or run.has_changes or run.silent_domains or count_nodes(run.waves, *FAILED)):
        run.changes_nothing = True
        if deferred_count := count_nodes(run.waves, "deferred"):
            run.reason = f"the revision changes no node, but {format_count(deferred_count, 'node')} cannot take it now"
        return not count_nodes(run.waves, *UNFINISHED)
    may_borrow = _may_borrow_canary(rollout)
    # A borrowed canary must not overtake the waiting nodes of an earlier wave.
    earlier_wave_count = (candidate.wave if candidate.node else len(run.waves)) if may_borrow else 1
    if any(_hold_for_waiting_nodes(run, rollout, index) for index in range(earlier_wave_count)):
        return False
    if candidate.node and may_borrow:
        run.canaries[:] = [*run.canaries, candidate.node][-MAX_CANARIES:]
        _await_canary(run, rollout)
        return False
    run.reason = "no node is available as a canary"
    if not may_borrow:
        run.reason = (
            f"{wave_display_name(waves[0], 0)}: no node that matches the wave's filter is available as a canary"
        )
    run.reason += format_other_counts(run.waves if may_borrow else run.waves[:1])
    if run.silent_domains:
        run.reason += f"; no report yet from {format_count(run.silent_domains, 'domain')}"
    if not may_borrow:
        run.reason += f"; to proceed without this wave, {_explain_skipping(rollout)}"
    run.is_stalled = not count_nodes(run.waves, *IN_PROGRESS)
    return False


def _await_canary(run: RolloutRun, rollout: Rollout) -> None:
    """Sets the reason of a rollout whose canary is chosen."""
    if run.candidate.is_unreachable:
        run.reason = f"the canary {run.candidate.node} is in a domain without current data"
    elif waves := rollout.strategy.waves:
        run.reason = f"{wave_display_name(waves[0], 0)}: waiting for the first node to update and soak"
    elif rollout.site:
        run.reason = "waiting for the first node to update and soak"


def _hold_for_waiting_nodes(run: RolloutRun, rollout: Rollout, index: int) -> bool:
    """Returns whether waiting nodes hold the wave `index`, and if so, sets the rollout's reason."""
    waves = rollout.strategy.waves
    wave = waves[index] if index < len(waves) else rollout_pb2.RolloutWave()
    wait = next((wait for wait in run.waits if wait.wave == index), None)
    if wait is None or not is_held_by_waiting_nodes(wave, run.waves[index]):
        return False
    nodes = format_count(wait.node_count, "node")
    run.reason = f"{wave_display_name(wave, index)}: {nodes} waiting, such as {wait.example}"
    if wait.remedy:
        run.reason += f"; {wait.remedy}"
    elif index < len(waves) and not (rollout.skips_waves or rollout.site):
        run.reason += f"; to proceed without this wave, {_explain_skipping(rollout)}"
    else:
        run.reason += "; to lift a window, freeze or group limit, see `souverixctl rollout override --help`"
    run.is_stalled = wait.needs_user and not count_nodes([run.waves[index]], *ACTIVE)
    return True


def _explain_skipping(rollout: Rollout) -> str:
    if rollout.job:
        return "abort the job and create one with other waves"
    return (
        "remove it from the strategy, or skip all waves with `souverixctl rollout undo "
        f"{rollout.run.owner}/{rollout.run.id} --to-revision {rollout.target} --skip-waves`"
    )


def is_complete(run: RolloutRun) -> bool:
    """Returns whether every domain in a subtree, except for the sites below it, reports that the target revision is
    stable and assigned to all nodes.
    """
    return run.is_stable and not count_nodes(run.waves, *UNFINISHED)


def set_state(run: RolloutRun, rollout: Rollout, blocker: str = "", changed_release: str = "") -> None:
    """Sets a rollout's state and reason, and flags it as stalled if it needs user action.

    Args:
        run: The lead domain's run record, which is modified in place.
        rollout: The rollout as the lead domain sees it.
        blocker: Why some nodes are waiting for a missing release, if any are.
        changed_release: Describes a release whose digest has changed since the revision was created, if any has.
    """
    is_done = is_complete(run) and not (blocker or run.pending_sites)
    run.state, reason = derive_state(RolloutConditions(rollout, is_done, changed_release=changed_release))
    if run.state in AWAITING_USER:
        run.reason = reason
        run.is_stalled = bool(reason) and run.state != rollout_pb2.ROLLOUT_STATE_ABORTED
        if rollout.site:
            # The owner reports its own stops, and learns of a site's failure from this flag.
            run.is_stalled = bool(rollout.site_stops)
        if rollout.is_aborted and (starvation_reason := _explain_starvation(run, rollout)):
            run.reason, run.is_stalled = f"the rollback cannot continue: {starvation_reason}", True
    elif not is_done and (reason := blocker or _explain_starvation(run, rollout)):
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
    if run.used >= disruption_budget(rollout.strategy) and count_nodes(run.waves, "stuck", "silent", "deferred"):
        return "the disruption budget is exhausted by nodes that are down; repair them or raise maxUnavailable"
    return ""
