"""What one domain does next about a rollout: how it divides the budget, how many nodes it may begin, and how far it is.

`RolloutRun` is the domain's record. The domain reads the record of the domain above, and those of the domains below.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from controller.features.rollouts.accounts import (
    Rollout,
    free_written_off,
    settle_slots,
    write_off,
)
from controller.features.rollouts.nodes import OwnNodes
from controller.features.rollouts.progress import (
    UPDATING,
    RolloutProgress,
    act,
    advance,
    follow_approval,
    pause_after_change,
)
from controller.features.rollouts.progress import State as ProgressState
from controller.features.rollouts.verdict import why_unsafe
from controller.fleet.facts import exists
from controller.fleet.rollout.contents import why_payload_lost
from controller.fleet.rollout.demands import (
    Declaration,
    declaration_of,
    demands_along,
    missing_approval,
)
from controller.fleet.rollout.edits import why_waiting
from controller.fleet.supply.release_index import ReleaseIndex
from federation.events.aspects import ROLLOUT, ROLLOUT_RUN
from federation.events.identifiers import Key, Origin
from federation.state.names import lost_in
from federation.state.state import State
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2

_ENDED = (ProgressState.TAIL, ProgressState.COMPLETED)
_STOPPING = (rollout_pb2.ROLLOUT_ACTION_PAUSE, rollout_pb2.ROLLOUT_ACTION_ABORT)


class Run(NamedTuple):
    """What one domain does about a rollout."""

    domain: str
    #: The domain that declares the rollout.
    owner: str
    #: The rollout in that domain, as "rollouts/{id}".
    subject: str

    @property
    def name(self) -> str:
        """The name of the rollout."""
        return f"domains/{self.owner}/{self.subject}"

    def key_in(self, domain: str) -> Key[facts_pb2.RolloutRun]:
        """Returns the key of a domain's record. That of the owner belongs to the rollout, so that watches show it."""
        rollout_id = self.subject.partition("/")[2]
        is_owner = domain == self.owner
        subject = self.subject if is_owner else f"runs/{self.owner}.{rollout_id}"
        return Key(domain, subject, ROLLOUT_RUN)


class RunDecision(NamedTuple):
    """What to do."""

    run: facts_pb2.RolloutRun
    #: Number of nodes that may take a slot now.
    slots: int
    #: Number of waves whose nodes may begin. 0: none may.
    released_waves: int
    #: Whether the domain has a slot for each open attempt. Another holder, or a larger budget, may have begun them.
    is_covered: bool


def holder_of(before: facts_pb2.RolloutRun, state: State, domain: str, origin: Origin) -> str:
    """Returns who holds the slots of a domain: the controller that decides there, with the incarnation of its log. One
    controller can decide in several domains.

    The last part is the term in which it began. If it comes back after another controller, it is another holder: it
    may have returned slots that the domain above does not know of yet.
    """
    controller = f"{domain}/{origin.controller}/{origin.incarnation}/"
    if before.holder.startswith(controller):
        return before.holder
    return f"{controller}{state.authority.records[domain].term}"


def rollout_in(state: State, run: Run, unreachable: Collection[str] = ()) -> Rollout | None:
    """Returns a rollout as one domain sees it, or None if it does not exist. `unreachable` names the domains directly
    below that cannot be reached.
    """
    record = state.authority.records.get(run.domain)
    spec_write = state.winner(Key(run.owner, run.subject, ROLLOUT))
    if spec_write is None or record is None or not exists(state, run.owner, run.subject):
        return None
    rollout = declaration_of(state, run.owner, run.subject)
    children = state.authority.children_of(run.domain)
    reported = {child: run.key_in(child).read(state) for child in children}
    is_owner = run.domain == run.owner
    above = None if is_owner else run.key_in(record.parent).read(state)
    target = rollout.target
    return Rollout(
        rollout,
        top=None if is_owner else run.key_in(run.owner).read(state),
        above=None if is_owner else above or facts_pb2.RolloutRun(),
        below=[
            as_counted(record, rollout, is_cut_off=child in unreachable)
            for child, record in reported.items()
            if record is not None
        ],
        unheard=[
            child for child, each in reported.items() if each is None or each.target != target
        ],
        missing_approval=missing_approval(state, rollout, run.domain),
        obstacle=_obstacle(state, run, rollout) if is_owner else "",
        retired=state.authority.retired,
        is_unseen=_is_unseen(state, run),
    )


def _is_unseen(state: State, run: Run) -> bool:
    """Tells whether the slots of a domain come from a controller that cannot see it, because an id on the way clashes.

    That controller frees them when the rollout is resumed, and does not wait for this domain.
    """
    table = state.authority
    return any(
        table.is_decided_by(controller, parent)
        for parent, domain in pairwise(table.path_of(run.domain) or ())
        for link in lost_in(state, f"domains/{domain}")
        if table.is_within(parent, link) and not table.is_within(run.owner, domain)
        # Above the link, the id means the domain that has won it.
        if state.controller not in table.controllers_above(link)[1:]
        for controller in table.controllers_above(link)[1:]
    )


def _obstacle(state: State, run: Run, rollout: Declaration) -> str:
    """Returns why nodes wait for an approval, a lost payload or a new revision; empty if they do not."""

    def defers_nodes(domain: str) -> bool:
        reported = run.key_in(domain).read(state)
        return reported is not None and any(wave.deferred for wave in reported.waves)

    for domain in (
        () if rollout.revision.is_approved else demands_along(state, run.owner, rollout.spec)
    ):
        if defers_nodes(domain):
            return missing_approval(state, rollout, domain)
    if defers_nodes(run.owner):
        index, below = ReleaseIndex(state), state.authority.subtree_of(run.owner)[1:]
        with_artifacts = (each for each in below if any(state.subjects_of(each, "artifacts")))
        for domain in (run.owner, *filter(defers_nodes, with_artifacts)):
            if lost := why_payload_lost(state, index, domain, rollout.spec):
                return lost
    return why_waiting(state, rollout)


def as_counted(
    record: facts_pb2.RolloutRun, rollout: Declaration, *, is_cut_off: bool
) -> facts_pb2.RolloutRun:
    """Returns the record of a domain below as it counts now."""
    will_retry = record.round < rollout.order.retry_round
    for wave in record.waves:
        if will_retry:
            wave.ready += wave.failed + wave.stuck
            wave.failed = wave.stuck = 0
        if is_cut_off:  # Its nodes are away, so that no wave waits for them.
            wave.deferred += wave.ready + wave.updating + wave.soaking
            wave.ready = wave.updating = wave.soaking = 0
    return record


def next_run(
    before: facts_pb2.RolloutRun, holder: str, rollout: Rollout, own: OwnNodes
) -> RunDecision:
    """Returns the next record of a domain. `holder` is from `holder_of`."""
    declaration, above = rollout.declaration, rollout.above
    target, order = declaration.target, declaration.order
    reported = [run for run in rollout.below if run.target == target]
    run = facts_pb2.RolloutRun(holder=holder, target=target, round=order.round)
    if before.holder == holder:
        # Another holder begins without slots: it may not know which ones are in use.
        for name in ("above", "below"):
            getattr(run, name).MergeFrom(getattr(before, name))
    run.waves.extend(added_up([own.waves, *(each.waves for each in reported)]))
    run.silent_domains = len(rollout.unheard) + sum(each.silent_domains for each in reported)
    if above is None:
        progress = _progress(before, holder, rollout, run)
        run.state, run.reason = int(progress.state), progress.reason  # type: ignore[assignment]
        run.released_waves, run.followed_order = progress.released_waves, order.number
        has_ended = progress.state in _ENDED and not rollout.obstacle
        run.reached_tail = has_ended or (before.reached_tail and before.target == target)
        if run.state == before.state:
            run.state_time.CopyFrom(before.state_time)
        owner_run = run
    else:
        owner_run = rollout.top or facts_pb2.RolloutRun()
        run.followed_order = owner_run.followed_order
    if run.followed_order != before.followed_order:
        write_off(run, rollout)
    free_written_off(run, rollout)
    # An edit or a stop can arrive before the record that follows from it. And a domain that is cut off stops by itself.
    is_active = (
        (owner_run.target, owner_run.round) == (target, order.round)
        and int(owner_run.state) in UPDATING
        and order.action not in _STOPPING
        and not (rollout.missing_approval or rollout.is_unseen)
        and not why_unsafe(declaration, run.waves, is_whole=False)
    )
    released = owner_run.released_waves if is_active else 0
    # After the budget was reduced, the domains below give back what they have, and get less.
    is_reduced = above is not None and owner_run.uncovered.unavailable > 0
    ready = 0 if is_reduced else sum(own.needing_slots[:released])
    slots = settle_slots(run, rollout, own.used, ready)
    return RunDecision(run, slots, released, not (is_reduced or run.uncovered.unavailable))


def _progress(
    before: facts_pb2.RolloutRun, holder: str, rollout: Rollout, run: facts_pb2.RolloutRun
) -> RolloutProgress:
    """Returns the progress of a rollout in the domain that declares it."""
    order = rollout.declaration.order
    progress = RolloutProgress(ProgressState.WAITING)
    if before.target == run.target:
        # After an edit or a retry, waves that are good enough pass again at once.
        released = before.released_waves if before.round == run.round else 1
        progress = RolloutProgress(ProgressState(before.state), released, before.reason)
    progress = follow_approval(progress, rollout.missing_approval)
    if before.holder not in ("", holder):
        progress = pause_after_change(progress)
    if order.number != before.followed_order or order.action in _STOPPING:
        progress = act(progress, order.action, order.reason)
    progress = advance(progress, rollout.declaration, run.waves, run.silent_domains)
    if progress.state is ProgressState.TAIL or (
        progress.state is ProgressState.RUNNING and rollout.obstacle
    ):
        progress = replace(progress, reason=rollout.obstacle)
    # It may have been resumed, or have found further nodes.
    return follow_approval(progress, rollout.missing_approval)


def added_up(
    domains: Sequence[Sequence[rollout_pb2.RolloutWaveCounts]],
) -> list[rollout_pb2.RolloutWaveCounts]:
    """Adds up the counts of several domains by wave. The first one says how many waves there are."""
    fields = [field.name for field in rollout_pb2.RolloutWaveCounts.DESCRIPTOR.fields]
    totals = []
    for number in range(len(domains[0])):
        parts = [waves[number] for waves in domains if number < len(waves)]
        totals.append(
            rollout_pb2.RolloutWaveCounts(
                **{name: sum(getattr(part, name) for part in parts) for name in fields}
            )
        )
    return totals
