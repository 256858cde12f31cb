"""Passes a revision's decisions on: its pauses to later edits, and its approval and stops to its merge revision.

They are derived when a history is read, so they also cover a decision that was concurrent with the merge.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import takewhile

from controller.fleet.revisions.holds import Hold, find_change, is_manual, read_fields
from controller.fleet.revisions.revision import Revision
from souverix.internal.v1.revisions_pb2 import RolloutStop


def add_holds(revisions: list[Revision]) -> tuple[Revision, ...]:
    """Returns the revisions, newest first, with their holds and the pauses that they inherit from earlier revisions."""
    stable_positions = [
        position
        for position, revision in enumerate(revisions)
        if revision.is_stable and not (revision.is_loser or revision.is_sidelined)
    ]
    holds: list[Hold] = []
    stable_position = min(stable_positions, default=len(revisions) - 1)
    # An unstaged revision is stable from the start, which does not show that the pause of its predecessor is obsolete.
    unstaged_ids = {
        revision.id for revision in takewhile(lambda other: not other.is_staged, revisions[stable_position:])
    }
    for position, revision in reversed(list(enumerate(revisions))):
        # The stops of the revisions that the stable one builds on are obsolete.
        is_obsolete = position > stable_position and revision.id not in revisions[stable_position].concurrent_ids
        if is_obsolete and revision.id not in unstaged_ids:
            continue
        manual_stops = [stop for stop in revision.decisions.stops if is_manual(stop) and not stop.is_local]
        if not (holds or manual_stops):
            continue
        fields = read_fields(revision.spec)
        # A revision can neither retain nor replace the stopped change of another branch.
        bypassing = [hold for hold in holds if hold.revision in revision.concurrent_ids]
        holds = [
            hold for hold in holds if hold not in bypassing and hold.stop.id not in revision.decisions.resumed_stops
        ]
        is_lifted = revision.is_retry or revision.is_deletion
        inherited = [hold for hold in holds if not is_lifted and hold.retained_fields(fields)]
        own = []
        if manual_stops:
            earlier = (
                read_fields(revisions[i].spec)
                for i in stable_positions
                if i > position and revisions[i].id not in revision.concurrent_ids
            )
            change = find_change(next((base for base in earlier if base != fields), {}), fields)
            own = [Hold(stop, revision.id, change) for stop in manual_stops]
        # The edit that won a conflict is not based on the edit that lost, so the loser cannot have replaced anything.
        holds = [*bypassing, *(holds if revision.is_loser else inherited), *own]
        if revision.is_staged or revision.id in unstaged_ids:
            stops = (*revision.decisions.stops, *(hold.as_pause() for hold in inherited))
            revisions[position] = replace(
                revision, decisions=revision.decisions._replace(stops=stops), holds=(*inherited, *own)
            )
    return tuple(revisions)


def inherit_decisions(revisions: tuple[Revision, ...]) -> tuple[Revision, ...]:
    """Returns a policy's revisions, newest first, with the decisions that each merge revision inherits."""
    if not any(revision.is_merge for revision in revisions):
        return revisions
    results: dict[str, Revision] = {}
    for revision in reversed(revisions):
        parents = [results[parent] for parent in revision.parents if parent in results]
        results[revision.id] = _inherit(revision, parents) if revision.is_merge else revision
    return tuple(reversed(results.values()))


def _inherit(revision: Revision, parents: Sequence[Revision]) -> Revision:
    decisions = revision.decisions
    # The master-of-record records an inherited approval, which must not outlast a parent's void approval.
    is_inherited = decisions.approval is not None and decisions.approval.approver.startswith("controller:")
    if is_inherited and not all(parent.is_approved for parent in parents):
        decisions = decisions._replace(approval=None)
    if revision.is_staged:
        stops = {stop.id: stop for stop in decisions.stops}
        for parent in parents:
            stops |= {stop.id: stop for stop in _iter_stops(parent) if stop.id not in decisions.resumed_stops}
        decisions = decisions._replace(stops=()).with_stops(stops.values())
    return replace(revision, decisions=decisions)


def _iter_stops(parent: Revision) -> Iterator[RolloutStop]:
    """Yields a parent's active stops as they apply to the merge revision. An abort that only paused it only pauses."""
    for stop in parent.decisions.stops:
        if stop.is_local:
            yield stop
            continue
        inherited = RolloutStop()
        inherited.CopyFrom(stop)
        inherited.abort = stop.abort and parent.stable_ms is None
        inherited.reason = f"inherited from revision {parent.id}{': ' if stop.reason else ''}{stop.reason}"
        yield inherited
