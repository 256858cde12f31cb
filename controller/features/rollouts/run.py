"""Computes a domain's next record for a rollout from its own nodes and the records of its neighbors.

Counts and requests for slots travel up the tree. Open waves and granted slots travel down.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from controller.features.rollouts.accounts import (
    domain_of,
    free_written_off,
    has_slots,
    held,
    settle_slots,
    write_off,
)
from controller.features.rollouts.counts import ACTIVE, FAILED, added_up, total
from controller.features.rollouts.nodes import OwnNodes
from controller.features.rollouts.progress import advance, has_evidence, is_complete, set_state
from controller.features.rollouts.rollout import (
    Rollout,
    record_of,
    rollout_of,
    why_unapproved_below,
)
from controller.features.rollouts.states import UPDATING
from controller.features.rollouts.verdict import why_unsafe
from controller.fleet.facts import some_of
from controller.fleet.rollout.gates import why_changed, why_missing
from controller.fleet.rollout.runs import Run
from controller.fleet.rollout.strategy import aborts_on_failure, budget_of
from federation.events.identifiers import Origin
from federation.state.names import lost_in
from federation.state.names import is_orphaned
from federation.state.state import State
from souverix.internal.v1.facts_pb2 import RolloutRun

#: How many nodes or domains a reason names.
MAX_NAMED: Final = 3

_HOLDER_REPLACED: Final = (
    "the master-of-record was replaced or restored from a backup, so disconnected domains may hold slots that it does "
    "not know of; resume the rollout when they have reconnected"
)


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What a domain knows about the rest of the tree."""

    #: The records of the owner and of the parent domain. Both are None for the owner itself.
    lead: RolloutRun | None = None
    parent: RolloutRun | None = None
    children: Sequence[RolloutRun] = ()
    #: The children that have not reported on the target, and how many of them are expected to report soon.
    silent: Sequence[str] = ()
    awaited: int = 0
    unreachable: Container[str] = ()
    retired: Container[str] = ()
    #: Whether the domain's slots come from a controller that cannot see it, and may free them at any time.
    is_unseen: bool = False
    #: For the owner: why some nodes are waiting for a user, and which release no longer has its recorded digest.
    obstacle: str = ""
    changed_release: str = ""


class Stop(NamedTuple):
    """A pause or an abort that a controller decides."""

    #: Identifies the event. A cause that a user has resumed does not stop the rollout again.
    cause: str
    reason: str
    abort: bool = False


class NextRun(NamedTuple):
    """The result of `next_run`."""

    record: RolloutRun
    #: How many of the domain's own nodes may take a slot.
    slots: int = 0
    #: Whether the domain's budget covers all slots in use. It may not after a transfer or a budget reduction.
    is_covered: bool = False
    promotes: bool = False
    stop: Stop | None = None
    #: Whether the whole rollout has nothing left to do.
    is_finished: bool = False


def holder_of(before: RolloutRun, state: State, domain: str, origin: Origin) -> str:
    """Returns who holds a domain's slots: its master-of-record, with the log's incarnation and its first term.

    A controller that regains authority is a new holder, because it may have returned slots that its parent has not
    heard of.
    """
    controller = f"{domain}/{origin.controller}/{origin.incarnation}/"
    if before.holder.startswith(controller):
        return before.holder
    return f"{controller}{state.authority.records[domain].term}"


def surroundings_of(state: State, rollout: Rollout, unreachable: Collection[str]) -> Surroundings:
    """Reads the records of a run's neighbors. `unreachable` lists the child domains that are disconnected."""
    run, tree = rollout.run, state.authority
    children = {child: record_of(state, run, child) for child in tree.children_of(run.domain)}
    for child, record in children.items():
        if domain_of(record.holder) != child:
            record.Clear()  # Otherwise, a child could return the slots of a sibling.
        if rollout.is_aborted and record.revision == rollout.revision:
            # A child that has not approved the stable revision rolls back to an earlier one. Its report still counts.
            view = rollout_of(state, run._replace(domain=child))
            if view is not None and view.is_aborted and view.is_counted_in(record):
                record.target = rollout.target
        if child in unreachable:
            mark_unreachable(record, rollout)
    silent = [
        name
        for name, each in children.items()
        if rollout.is_staged and not rollout.is_counted_in(each) and not is_orphaned(state, name)
    ]
    # A child that has not approved the revision will not report on it.
    views = (
        rollout_of(state, run._replace(domain=each)) for each in silent if each not in unreachable
    )
    target = rollout.history.target if rollout.history and run.is_owner else None
    return Surroundings(
        lead=None if run.is_owner else record_of(state, run, run.owner),
        parent=None if run.is_owner else record_of(state, run, tree.records[run.domain].parent),
        children=[each for each in children.values() if each.holder],
        silent=silent,
        awaited=sum(each is not None and each.revision == rollout.revision for each in views),
        unreachable=unreachable,
        retired=tree.retired,
        is_unseen=_is_unseen(state, run),
        obstacle=_obstacle(state, rollout) if run.is_owner else "",
        changed_release=why_changed(state, target) if target else "",
    )


def mark_unreachable(record: RolloutRun, rollout: Rollout) -> None:
    """Adjusts a copy of a disconnected domain's record, so that no wave waits for the domain."""
    for wave in record.waves:
        wave.deferred += total([wave], *ACTIVE)
        wave.ready = wave.updating = wave.soaking = 0
    record.awaited_domains, record.expects_nodes = 0, False
    if record.candidate.node:
        record.candidate.is_unreachable = True
    if not rollout.is_counted_in(record):
        record.lacking = 0


def next_run(
    before: RolloutRun, holder: str, rollout: Rollout, around: Surroundings, own: OwnNodes
) -> NextRun:
    """Returns a domain's next record and what follows from it. `holder` is the result of `holder_of`."""
    run = RolloutRun(holder=holder, revision=rollout.revision, target=rollout.target)
    _count(run, rollout, around, own)
    run.sample_failure = _sample_failure(before, run, own)
    stop = _stop_for_failures(before, run, rollout, own)
    if before.holder != holder and before.state in UPDATING and rollout.is_staged:
        stop = stop or Stop(holder, _HOLDER_REPLACED)
    # After a budget reduction, descendants return their slots and then receive fewer.
    may_spend = not (
        stop or around.is_unseen or (around.lead is not None and around.lead.uncovered)
    )
    slots = _settle(before, run, rollout, around, own if may_spend else own._replace(demand=0))
    lead = around.lead if rollout.is_staged else None
    is_finished = _is_at_rest(run) and (lead is None or _is_at_rest(lead))
    if is_finished and rollout.is_counted_in(before) and _is_at_rest(before):
        # A finished rollout is history. Nodes that join or leave later cause no events.
        del run.waves[:]
        run.waves.extend(before.waves)
    promotes = rollout.run.is_owner and _lead(
        before, run, rollout, around, is_stopping=stop is not None
    )
    if rollout.run.is_owner:
        run.has_completed = is_complete(run) or (
            before.has_completed and before.target == run.target
        )
    return NextRun(run, slots, may_spend and not run.uncovered, promotes, stop, is_finished)


def _is_at_rest(run: RolloutRun) -> bool:
    """Returns whether a subtree has nothing left to do or to watch."""
    return is_complete(run) and not (has_slots(run) or total(run.waves, "failed", "blocked"))


def _count(run: RolloutRun, rollout: Rollout, around: Surroundings, own: OwnNodes) -> None:
    """Sums up the domain's own nodes and the reports of its children."""
    reports = list(filter(rollout.is_counted_in, around.children))
    run.waves.extend(added_up([own.waves, *(each.waves for each in reports)]))
    run.silent_domains = len(around.silent) + sum(each.silent_domains for each in reports)
    run.awaited_domains = around.awaited + sum(each.awaited_domains for each in reports)
    run.has_changes = own.has_changes or any(each.has_changes for each in reports)
    run.expects_nodes = own.expects_nodes or any(each.expects_nodes for each in reports)
    run.is_stable = (
        rollout.is_stable and not around.silent and all(each.is_stable for each in reports)
    )
    tolerating = (
        each for each in reports if not why_unsafe(rollout.strategy, each.waves, is_whole=False)
    )
    run.failures = len(own.failed) + sum(total(each.waves, *FAILED) for each in tolerating)
    run.failures_checksum = own.failures_checksum
    offered = [
        each for each in (own.candidate, *(e.candidate for e in reports)) if each and each.node
    ]
    if offered and not (rollout.is_stable or has_evidence(run)):
        run.candidate.CopyFrom(
            min(offered, key=lambda each: (each.is_unreachable, each.wave, each.node))
        )


def _sample_failure(before: RolloutRun, run: RolloutRun, own: OwnNodes) -> str:
    """Returns the failure to record. It changes only along with other fields, so it causes no extra write."""
    if before.revision != run.revision:
        return own.sample_failure
    if own.sample_failure and before.failures_checksum != run.failures_checksum:
        return own.sample_failure
    return before.sample_failure


def _stop_for_failures(
    before: RolloutRun, run: RolloutRun, rollout: Rollout, own: OwnNodes
) -> Stop | None:
    """Applies `on_failure` if a new failure exceeds a limit. Resuming therefore accepts the failures so far."""
    known = before if rollout.is_counted_in(before) else RolloutRun()
    is_new = run.failures > known.failures or (
        run.failures == known.failures and run.failures_checksum != known.failures_checksum
    )
    reason = why_unsafe(rollout.strategy, run.waves, is_whole=rollout.run.is_owner)
    if rollout.is_aborted or not (is_new and reason):
        return None
    if own.failed:
        reason += f" ({some_of(own.failed, MAX_NAMED)} in {rollout.run.domain})"
    if not (abort := aborts_on_failure(rollout.strategy)):
        reason += "; fix the cause and retry, abort, or resume to accept the failures"
    return Stop(f"{run.target}/{run.failures}/{run.failures_checksum}", reason, abort)


def _settle(
    before: RolloutRun, run: RolloutRun, rollout: Rollout, around: Surroundings, own: OwnNodes
) -> int:
    """Updates the slot accounts, and returns how many of the domain's own nodes may take a slot."""
    parent, children = around.parent, around.children
    if before.holder == run.holder:
        # A new holder starts without slots, because it may not know which ones are in use.
        run.above.MergeFrom(before.above)
        run.below.MergeFrom(before.below)
    run.epoch = rollout.epoch if around.lead is None else around.lead.epoch
    if run.epoch != before.epoch:
        write_off(run, parent, children)
    free_written_off(run, parent, children, around.retired)
    slots = settle_slots(
        run, parent, children, budget=budget_of(rollout.strategy), used=own.used, demand=own.demand
    )
    run.used = own.used + sum(each.used for each in children)
    responsive = {
        each.holder for each in children if domain_of(each.holder) not in around.unreachable
    }
    withholding = {
        domain_of(holder)
        for holder, each in run.below.items()
        if held(each) and holder not in responsive
    }
    withholding.update(*(each.withholding_domains for each in children))
    run.withholding_domains.extend(sorted(withholding)[:MAX_NAMED])
    return slots


def _lead(
    before: RolloutRun,
    run: RolloutRun,
    rollout: Rollout,
    around: Surroundings,
    *,
    is_stopping: bool,
) -> bool:
    """Sets the owner's fields, and returns whether the target has become stable."""
    run.released_waves = 1
    if rollout.is_counted_in(before):
        run.released_waves = min(max(1, before.released_waves), len(run.waves))
        run.changes_nothing = before.changes_nothing
        run.canaries.extend(before.canaries)
    if rollout.is_stable or rollout.skips_waves:
        run.released_waves = len(run.waves)
    is_held = is_stopping or rollout.is_paused or around.changed_release or not rollout.is_approved
    promotes = not (is_held or rollout.is_stable) and advance(run, rollout)
    set_state(run, rollout, around.obstacle, around.changed_release)
    if (run.state, run.revision) == (before.state, before.revision):
        run.state_time.CopyFrom(before.state_time)
    return promotes


def _is_unseen(state: State, run: Run) -> bool:
    """Returns whether a domain's slots come from a controller that cannot see it, because a domain ID clashes."""
    tree = state.authority
    return any(
        tree.is_decided_by(controller, parent)
        for parent, domain in pairwise(tree.path_of(run.domain) or ())
        for link in lost_in(state, f"domains/{domain}")
        if tree.is_within(parent, link) and not tree.is_within(run.owner, domain)
        # Upstream of the link, the ID refers to the domain that won it.
        if state.controller not in tree.controllers_above(link)[1:]
        for controller in tree.controllers_above(link)[1:]
    )


def _obstacle(state: State, rollout: Rollout) -> str:
    """Returns why nodes are waiting for an approval or for a missing release, or an empty string."""
    run = rollout.run

    def defers_nodes(domain: str) -> bool:
        return total(record_of(state, run, domain).waves, "deferred") > 0

    if rollout.history is None:
        return why_unapproved_below(state, run) if defers_nodes(run.owner) else ""
    if (target := rollout.history.target) and defers_nodes(run.owner):
        descendants = state.authority.subtree_of(run.owner)[1:]
        with_artifacts = (each for each in descendants if any(state.subjects_of(each, "artifacts")))
        for domain in (run.owner, *filter(defers_nodes, with_artifacts)):
            if reason := why_missing(state, target, domain):
                return reason
    return why_unapproved_below(state, run)
