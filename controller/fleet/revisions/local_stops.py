"""Determines which revisions of an inherited policy a subtree has paused or aborted for itself."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from controller.fleet.revisions.decisions import parse_generation
from controller.fleet.revisions.holds import Hold, find_change, is_manual, read_fields
from controller.fleet.revisions.revision import Revision
from souverix.internal.v1.revisions_pb2 import RolloutStop


def add_local_stops(
    retained: Sequence[Revision],
    stops: Sequence[RolloutStop],
    read_revisions: Callable[[Iterable[str]], Iterable[Revision]],
) -> tuple[Revision, ...]:
    """Returns a policy's revisions, newest first, each with all local stops that apply to it.

    The subtree's *previous revision* is the last one that it ran before the stopped revision, and has not stopped. For
    example, a site runs 1.0 and misses 2.0. If it aborts 3.0, it returns to 1.0. The previous revision is returned
    even if it was pruned, and as the rollback target of an abort, it is stable.

    A local stop applies to its own revision, and to all revisions between the previous revision and that one. A user's
    stop also holds later revisions. See `holds.py`.

    Args:
        retained: The retained revisions, newest first.
        stops: The local stops on the domain's path.
        read_revisions: Reads revisions by ID, including pruned ones, and skips those that have not been replicated.
    """
    retained_ids = {revision.id for revision in retained}
    named_ids = {name for stop in stops for name in (stop.revision, *stop.applied_revisions)}
    revisions = list(retained)
    for pruned in read_revisions(sorted(named_ids - retained_ids)):
        newer_count = sum(other.generation >= pruned.generation for other in revisions)
        revisions.insert(newer_count, pruned)

    def count_newer(stop: RolloutStop) -> int:
        """Counts the revisions that are newer than a stop's revision, which may not have arrived yet."""
        ids = [revision.id for revision in revisions]
        if stop.revision in ids:
            return ids.index(stop.revision)
        # If the stop's revision was lost, later edits reuse its number and the preceding ones.
        return sum(
            other.generation > parse_generation(stop.revision)
            or other.record.logical_time_ms > stop.time.ToMilliseconds() > 0
            for other in revisions
        )

    # Older stops come first, because they can disqualify a revision as the previous revision of a newer stop.
    for stop in sorted(stops, key=count_newer, reverse=True):
        start = count_newer(stop)
        end = _find_previous(revisions, start, stop)
        stopped_positions = [*range(start, end), *_iter_held(revisions, start, end, stop)]
        for position in stopped_positions:
            revision = revisions[position]
            if _can_stop(stop, revision) and stop not in revision.decisions.stops:
                revisions[position] = replace(revision, decisions=revision.decisions.with_stops([stop]))
        is_obsolete = retained_ids.isdisjoint(revisions[position].id for position in stopped_positions)
        if is_obsolete or end == len(revisions):
            continue
        previous, stop_ms = revisions[end], stop.time.ToMilliseconds()
        retained_ids.add(previous.id)
        if stop.abort and not previous.has_passed_waves:
            decisions = previous.decisions._replace(stable_ms=previous.stable_ms or stop_ms)
            revisions[end] = replace(previous, decisions=decisions, site_passed_ms=stop_ms)
    return tuple(revision for revision in revisions if revision.id in retained_ids)


def _can_stop(stop: RolloutStop, revision: Revision) -> bool:
    """A revision without a strategy has no rollback target, so only a user's pause applies to it."""
    return revision.is_staged or (is_manual(stop) and not stop.abort)


def _find_previous(revisions: Sequence[Revision], start: int, stop: RolloutStop) -> int:
    """Returns the position of a stop's previous revision, at or after `start`, or `len(revisions)` if there is none."""
    for position, revision in enumerate(revisions[start:], start):
        # A revision without a strategy reaches every node, and is not tracked in rollout records.
        was_applied = revision.id in stop.applied_revisions or not (revision.is_staged or revision.is_sidelined)
        # An abort must not spread to a revision that passed its waves, and was only paused for the remaining nodes.
        is_kept = stop.abort and revision.has_passed_waves
        is_stopped = revision.id == stop.revision or (revision.is_stopped_midway and not is_kept)
        if was_applied and revision.is_approved and not (is_stopped or revision.is_aborted):
            return position
    return len(revisions)


def _iter_held(revisions: Sequence[Revision], start: int, end: int, stop: RolloutStop) -> Iterator[int]:
    """Yields the positions of the later revisions that retain the change between positions `end` and `start`."""
    if not is_manual(stop) or start == end or revisions[start].id != stop.revision:
        return
    base = read_fields(revisions[end].spec) if end < len(revisions) else {}
    hold = Hold(stop, stop.revision, find_change(base, read_fields(revisions[start].spec)))
    for position in reversed(range(start)):
        revision = revisions[position]
        if 0 < stop.replaced_generation <= revision.generation:
            return
        can_be_held = _can_stop(stop, revision) and not revision.is_deletion
        if can_be_held and hold.retained_fields(read_fields(revision.spec)):
            yield position
        elif not (revision.is_loser or stop.revision in revision.concurrent_ids):
            return
