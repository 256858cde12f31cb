"""Advances a rollout in a lead domain: opens waves, picks canaries, and decides when a revision has passed all waves.

Invariant: the second wave opens only after the revision has changed at least one node and that node has stayed healthy
for the soak time. For example, if all nodes in a first wave of 5 % are offline, a node from a later wave becomes the
canary, and the remaining nodes wait for its result. A first wave with a filter never borrows a canary, because its
author has chosen which nodes may take the risk. For the same reason, the repair of a node in a later wave, which does
not wait for its wave, is no evidence for the first wave.

Invariant: only a node that has run the whole change is evidence. Other nodes belong to the last wave, and count as
overridden once they are updated. If no better canary is available, they are therefore borrowed one after another.

Invariant: a wave that cannot start has not passed. For example, the lab is updated at noon, and production only at
night. The pilot wave holds the later waves and the promotion until one of its nodes has soaked.

A revision that changes no nodes, or none in full, cannot be tested this way. It becomes stable only when it is assigned
to every node, because until then another policy's rollout could expose its untested values.

A strategy is written for the whole fleet, so an air-gapped site may lack the nodes that a wave asks for. A site
therefore picks a single canary from its earliest wave that has one, and passes a wave that has run out of nodes.
"""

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
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.v1 import rollout_pb2

#: The maximum number of canaries stored in a rollout record. A new canary is picked only if all others are unavailable.
MAX_CANARIES: Final = 8


def advance_waves(record: DomainRolloutRecord, rollout: Rollout) -> bool:
    """Opens as many waves as possible, and returns whether the target revision has become stable.

    `record` is the lead domain's record with up-to-date counts, and is modified in place. If the next wave cannot open,
    `domain_rollout.reason` explains why.
    """
    if record.awaited_domains:
        record.reason = f"no report yet from {format_count(record.awaited_domains, 'domain')}"
        return False
    if not has_successful_canary(record, rollout):
        return _advance_before_canary(record, rollout)
    waves, record.released_waves = rollout.strategy.waves, max(1, record.released_waves)
    # A wave that passed while its nodes were offline holds the rollout again if they return and must wait.
    passed_waves = () if rollout.skips_waves else range(record.released_waves - 1)
    if any(_hold_for_waiting_nodes(record, rollout, index) for index in passed_waves):
        return False
    for index in range(record.released_waves - 1, len(waves)):
        if _hold_for_waiting_nodes(record, rollout, index):
            return False
        shortfall = explain_unfinished_wave(waves[index], record.waves[index])
        # Ignore a wave's unmet minimum if there are no more nodes to update.
        has_more_nodes = (
            count_nodes([record.waves[index]], *ACTIVE)
            if rollout.site
            else record.has_changes or record.silent_domains or count_nodes(record.waves, *IN_PROGRESS)
        )
        if shortfall and has_more_nodes:
            record.reason = f"{wave_display_name(waves[index], index)}: {shortfall}"
            record.is_stalled = not count_nodes(record.waves[: index + 1], *ACTIVE)
            return False
        record.released_waves += 1
    if count_nodes(record.waves, *ACTIVE):
        return False
    return rollout.skips_waves or not _hold_for_waiting_nodes(record, rollout, len(waves))


def has_successful_canary(record: DomainRolloutRecord, rollout: Rollout) -> bool:
    """Returns whether a node was updated to the target revision, completed its soak time, and is still healthy.

    Until a first wave with a filter has passed, only its own nodes count.
    """
    is_any_wave = record.released_waves > 1 or _may_borrow_canary(rollout)
    return count_nodes(record.waves if is_any_wave else record.waves[:1], "succeeded") > 0


def _may_borrow_canary(rollout: Rollout) -> bool:
    waves = rollout.strategy.waves
    return rollout.skips_waves or bool(rollout.site) or not (waves and waves[0].node_filter)


def _advance_before_canary(record: DomainRolloutRecord, rollout: Rollout) -> bool:
    """Picks a canary for a rollout that has not successfully updated any node yet. Returns True if the revision
    is stable because it changes no nodes.
    """
    waves, candidate = rollout.strategy.waves, record.candidate
    needs_borrowing = candidate.wave >= record.released_waves and candidate.node not in record.canaries
    is_site_testing = rollout.site and count_nodes(record.waves, *IN_PROGRESS)
    if candidate.node and (is_site_testing or not needs_borrowing):
        _await_canary(record, rollout)
        return False
    if not (candidate.node or record.has_changes or record.silent_domains or count_nodes(record.waves, *FAILED)):
        record.changes_nothing = True
        if deferred_count := count_nodes(record.waves, "deferred"):
            record.reason = (
                f"the revision changes no node, but {format_count(deferred_count, 'node')} cannot take it now"
            )
        return not count_nodes(record.waves, *UNFINISHED)
    may_borrow = _may_borrow_canary(rollout)
    # A borrowed canary must not overtake the waiting nodes of an earlier wave.
    earlier_wave_count = (candidate.wave if candidate.node else len(record.waves)) if may_borrow else 1
    if any(_hold_for_waiting_nodes(record, rollout, index) for index in range(earlier_wave_count)):
        return False
    if candidate.node and may_borrow:
        record.canaries[:] = [*record.canaries, candidate.node][-MAX_CANARIES:]
        _await_canary(record, rollout)
        return False
    record.reason = "no node is available as a canary"
    if not may_borrow:
        record.reason = (
            f"{wave_display_name(waves[0], 0)}: no node that matches the wave's filter is available as a canary"
        )
    record.reason += format_other_counts(record.waves if may_borrow else record.waves[:1])
    if record.silent_domains:
        record.reason += f"; no report yet from {format_count(record.silent_domains, 'domain')}"
    if not may_borrow:
        record.reason += f"; to proceed without this wave, {_explain_skipping(rollout)}"
    record.is_stalled = not count_nodes(record.waves, *IN_PROGRESS)
    return False


def _await_canary(record: DomainRolloutRecord, rollout: Rollout) -> None:
    """Sets the reason of a rollout whose canary is chosen."""
    if record.candidate.is_unreachable:
        record.reason = f"the canary {record.candidate.node} is in a domain without current data"
    elif record.candidate.is_partial and (rollout.strategy.waves or rollout.site):
        record.reason = "no available node gets the whole change, so nodes are updated one at a time"
        if not rollout.site:
            record.reason += f"; to proceed faster, {_explain_promotion(rollout)}"
    elif waves := rollout.strategy.waves:
        record.reason = f"{wave_display_name(waves[0], 0)}: waiting for the first node to update and soak"
    elif rollout.site:
        record.reason = "waiting for the first node to update and soak"


def _hold_for_waiting_nodes(record: DomainRolloutRecord, rollout: Rollout, index: int) -> bool:
    """Returns whether waiting nodes hold the wave `index`, and if so, sets the rollout's reason."""
    waves = rollout.strategy.waves
    wave = waves[index] if index < len(waves) else rollout_pb2.RolloutWave()
    wait = next((wait for wait in record.waits if wait.wave == index), None)
    if wait is None or not is_held_by_waiting_nodes(wave, record.waves[index]):
        return False
    nodes = format_count(wait.node_count, "node")
    record.reason = f"{wave_display_name(wave, index)}: {nodes} waiting, such as {wait.example}"
    if wait.remedy:
        record.reason += f"; {wait.remedy}"
    elif index < len(waves) and not (rollout.skips_waves or rollout.site):
        record.reason += f"; to proceed without this wave, {_explain_skipping(rollout)}"
    else:
        record.reason += "; to lift a window, freeze or group limit, see `souverixctl rollout override --help`"
    record.is_stalled = wait.needs_user and not count_nodes([record.waves[index]], *ACTIVE)
    return True


def _explain_skipping(rollout: Rollout) -> str:
    if rollout.job:
        return "abort the job and create one with other waves"
    return f"remove it from the strategy, or {_explain_promotion(rollout)}"


def _explain_promotion(rollout: Rollout) -> str:
    domain_rollout = rollout.domain_rollout
    return f"skip all waves with `souverixctl rollout promote {domain_rollout.owner}/{domain_rollout.id}`"


def is_complete(record: DomainRolloutRecord) -> bool:
    """Returns whether every domain in a subtree, except for the sites below it, reports that the target revision is
    stable and assigned to all nodes.
    """
    return record.is_stable and not count_nodes(record.waves, *UNFINISHED)


def set_state(record: DomainRolloutRecord, rollout: Rollout, blocker: str = "", changed_release: str = "") -> None:
    """Sets a rollout's state and reason, and flags it as stalled if it needs user action.

    Args:
        record: The lead domain's rollout record, which is modified in place.
        rollout: The rollout as the lead domain sees it.
        blocker: Why some nodes are waiting for a missing release, if any are.
        changed_release: Describes a release whose digest has changed since the revision was created, if any has.
    """
    is_done = is_complete(record) and not (blocker or record.pending_sites)
    record.state, reason = derive_state(RolloutConditions(rollout, is_done, changed_release=changed_release))
    if record.state in AWAITING_USER:
        record.reason = reason
        record.is_stalled = bool(reason) and record.state != rollout_pb2.ROLLOUT_STATE_ABORTED
        if rollout.site:
            # The owner reports its own stops, and learns of a site's failure from this flag.
            record.is_stalled = bool(rollout.site_stops)
        if rollout.is_aborted and (starvation_reason := _explain_starvation(record, rollout)):
            record.reason, record.is_stalled = f"the rollback cannot continue: {starvation_reason}", True
    elif not is_done and (reason := blocker or _explain_starvation(record, rollout)):
        record.reason, record.is_stalled = reason, True
    elif (wait := record.blocking_wait).example:
        record.reason = "; ".join(filter(None, (record.reason, wait.example, wait.remedy)))
        record.is_stalled |= wait.needs_user and not (record.needed or count_nodes(record.waves, *IN_PROGRESS))


def _explain_starvation(record: DomainRolloutRecord, rollout: Rollout) -> str:
    """Explains why the rollout cannot obtain disruption budget slots without user action, or returns "" if it can."""
    # Descendants stop requesting slots while the budget is exceeded, so check for ready nodes as well.
    needs_slots = record.needed or (record.uncovered and count_nodes(record.waves, "ready"))
    if not needs_slots or count_nodes(record.waves, *IN_PROGRESS):
        return ""
    if record.withholding_domains:
        return (
            "the disruption budget is reserved by a disconnected or replaced controller of "
            f"{', '.join(record.withholding_domains)}; raise maxUnavailable, or resume the rollout if "
            "that controller was replaced"
        )
    if record.used >= disruption_budget(rollout.strategy) and count_nodes(record.waves, "stuck", "silent", "deferred"):
        return "the disruption budget is exhausted by nodes that are down; repair them or raise maxUnavailable"
    return ""
