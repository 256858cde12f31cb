"""Passes the approvals, pauses and aborts of concurrent revisions on to their merge revision.

They are derived when a history is read, so they also cover a decision that was concurrent with the merge.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from souverix.internal.v1.revisions_pb2 import RolloutStop

if TYPE_CHECKING:
    from controller.fleet.revisions.history import Revision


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
