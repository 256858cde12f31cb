"""Orders the revisions of concurrent edits that merge by field, and keeps nodes on one side until they are merged.

Invariant: the revisions that a controller's nodes may run form a chain, in which each builds on the one before. A node
therefore never gets a revision that lacks a change that the node already had.

Two revisions are *concurrent* if neither builds on the other. A *branch* is one side's revisions, newest first, and its
newest revision is a *head*. A revision is *sidelined* if a concurrent revision reached the nodes first. For example, a
zone writes 2z during a partition, and then receives 2r and 3r from the root:

    the zone has           order of the history   sidelined   heads
    2z                     2z, 1                  -           2z
    2z, 2r, 3r             2z, 3r, 2r, 1          3r, 2r      2z, 3r
    the merge revision 4   4, 2z, 3r, 2r, 1       3r, 2r      4

Until the merge, the branches follow from the concurrent indexes. The revision that merges them (see `merges.py`) then
stores each branch as an index of its own. Release 0.1.0 ignores those records, whereas it would report a new field of a
revision as data that it cannot apply.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import count, pairwise
from typing import NamedTuple

from controller.fleet.revisions.decisions import RolloutId, Writer, parse_generation
from controller.fleet.state_view import StateView, committed_state, get_authority_table
from federation.events.aspects import POLICY_HISTORY, POLICY_REVISION
from federation.events.causality import covers
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.merge import Siblings, context_after
from federation.rules.streams import get_own_stream
from souverix.internal.v1.revisions_pb2 import RevisionIndex, RevisionRecord

type Branch = tuple[str, ...]

#: The IDs of the revisions that are concurrent with each revision. Revisions that have none are omitted.
type Concurrency = Mapping[str, frozenset[str]]


class _Arrival(NamedTuple):
    """How a revision has reached this controller."""

    is_own: bool
    #: The position in this controller's log, or infinity if the revision is not committed yet.
    offset: float
    #: How far upstream of the policy's nodes the revision was written.
    hops: int
    is_from_upstream: bool
    is_staged: bool
    generation: int


def write_branches(write: Writer, rollout: RolloutId, branches: Iterable[Branch]) -> None:
    """Stores the branches that a revision merges. The revision must have a `cause`, and must be written afterwards."""
    for number, branch in enumerate(sorted(branches)):
        write(*_get_branch_key(rollout, number), RevisionIndex(revisions=branch))


def read_branches(state_view: StateView, rollout: RolloutId, record: RevisionRecord) -> tuple[Branch, ...]:
    """Returns the branches that a revision merges, or an empty tuple if it follows a single revision."""
    branches = []
    for number in count() if record.cause else ():
        index = _get_branch_key(rollout, number).read(state_view)
        if index is None or not index.revisions:
            break
        branches.append(tuple(index.revisions))
    return tuple(branches)


def is_merge(record: RevisionRecord) -> bool:
    """Returns whether a revision is a merge revision, which is the only kind that no user has authored."""
    return record.author.startswith("controller:")


def find_missing_parent(state_view: StateView, rollout: RolloutId) -> RolloutId | None:
    """Returns a void or unreplicated revision that a merge revision was built from, possibly through other merges."""
    pending, seen = [rollout], {rollout}
    while pending:
        candidate = pending.pop()
        record = POLICY_REVISION.read(state_view, candidate.owner, candidate.subject)
        if record is None and candidate is not rollout:
            return candidate
        parents = set(_list_parents(state_view, candidate, record) if record else ()) - seen
        seen |= parents
        pending += sorted(parents)
    return None


def join_indexes(
    state_view: StateView, owner: str, policy: str, writes: Siblings[RevisionIndex], *, exists: bool
) -> tuple[RevisionIndex, list[set[str]]]:
    """Joins the indexes of edits that merge by field. Also returns, for each index, the revisions that it builds on.

    Every revision precedes those that it builds on, and the side that is closest to the nodes comes first. A deletion
    merges with nothing, so it is in no branch: it comes first if it has won, and is a loser if the policy `exists`.
    """
    indexes = {write: write.body() for write in writes}
    # Lists oldest first, so that `_find_ancestry` has seen the revisions that a merge revision or a retry repeats.
    ids = list(dict.fromkeys(name for index in indexes.values() for name in reversed(index.revisions)))
    deletions = {name for index in indexes.values() if not index.spec_digest for name in index.revisions[:1]}
    ancestries = {write: _find_ancestry(state_view, owner, policy, write, writes, ids) for write in writes}
    ordered_writes = sorted(
        writes,
        key=lambda write: (
            bool(indexes[write].spec_digest) != exists,
            _count_hops(state_view, owner, write),
            -write.hlc,
            write.dot,
        ),
    )
    order: list[str] = []
    known_ids: set[str] = set()
    for write in ordered_writes:
        _insert_revisions(order, indexes[write].revisions, ancestries[write], known_ids)
        known_ids |= ancestries[write]
    losers = {name for index in indexes.values() for name in index.losers} | (deletions if exists else set())
    joined = RevisionIndex(
        revisions=order,
        losers=[name for name in order if name in losers],
        authors=dict.fromkeys(author for write in reversed(ordered_writes) for author in indexes[write].authors),
    )
    return joined, [ancestry - deletions for ancestry in ancestries.values()]


def find_concurrency(forks: Iterable[Sequence[Collection[str]]], ids: Collection[str]) -> Concurrency:
    """Determines which of the revisions `ids` are concurrent: those that a fork lists, but never on the same side."""
    concurrency: defaultdict[str, frozenset[str]] = defaultdict(frozenset)
    for sides in forks:
        sides_by_id = defaultdict(set)
        for number, side in enumerate(sides):
            for name in filter(ids.__contains__, side):
                sides_by_id[name].add(number)
        for name, numbers in sides_by_id.items():
            if others := {other for other, other_numbers in sides_by_id.items() if numbers.isdisjoint(other_numbers)}:
                concurrency[name] |= others
    return dict(concurrency)


def find_sidelined(state_view: StateView, owner: str, policy: str, domain: str, concurrency: Concurrency) -> set[str]:
    """Returns the revisions that the nodes of `domain` must not get, because a concurrent revision came first.

    An unstaged revision reaches the nodes as soon as their controller has it, so that controller goes by its own log.
    Other controllers cannot know that order, and all must agree on the target of a staged rollout. They assume that the
    edit from the controller that is closest to the nodes came first.
    """
    controller = committed_state(state_view).controller
    serves_nodes = get_authority_table(state_view).controllers_on_path(domain)[:1] == (controller,)
    arrivals = {name: _read_arrival(state_view, RolloutId(owner, policy, name)) for name in concurrency}
    offsets = {name: _find_applied_offset(name, arrivals, concurrency) for name in concurrency}

    def came_first(name: str, other: str) -> bool:
        first, second = arrivals[name], arrivals[other]
        if serves_nodes and not (first.is_staged and second.is_staged):
            # A controller's own revision builds on all revisions that it had applied.
            if first.is_own != second.is_own:
                return first.is_own
            if offsets[name] != offsets[other]:
                return offsets[name] < offsets[other]
        return (first.hops, first.is_from_upstream, name) < (second.hops, second.is_from_upstream, other)

    return {name for name, others in concurrency.items() if any(came_first(other, name) for other in others)}


def _read_arrival(state_view: StateView, rollout: RolloutId) -> _Arrival:
    """Reads where a revision came from. Several controllers can have written the same merge revision."""
    writes = state_view.siblings(Key(rollout.owner, rollout.subject, POLICY_REVISION))
    record, controller = writes[0].body(), committed_state(state_view).controller
    return _Arrival(
        is_own=any(write.origin.controller == controller for write in writes),
        offset=min(_find_offset(state_view, rollout.owner, write) for write in writes),
        hops=min(_count_hops(state_view, rollout.owner, write) for write in writes),
        is_from_upstream=record.is_from_upstream,
        is_staged=record.spec.HasField("strategy"),
        generation=parse_generation(rollout.revision),
    )


def _find_applied_offset(name: str, arrivals: Mapping[str, _Arrival], concurrency: Concurrency) -> float:
    """Returns when an edit took effect here. It waits for the upstream edits that it cites (`state/citations.py`)."""
    own = arrivals[name]
    cited_offsets = (
        arrival.offset
        for other, arrival in arrivals.items()
        if arrival.hops and arrival.generation < own.generation and other not in concurrency[name]
    )
    return max(own.offset, max(cited_offsets, default=0))


def _find_ancestry(
    state_view: StateView,
    owner: str,
    policy: str,
    write: Write[RevisionIndex],
    writes: Siblings[RevisionIndex],
    ids: Iterable[str],
) -> set[str]:
    """Returns the revisions in `ids` whose changes the writer of an index had seen, even if it has pruned them.

    A merge revision and a retry have no changes of their own, so they count if the revisions that they repeat do.
    """
    ancestry, context = set(write.body().revisions), context_after((write,))
    lists = [sibling.body().revisions for sibling in writes]
    predecessors = {name: older for names in lists for name, older in pairwise(names)}
    for name in ids:
        rollout = RolloutId(owner, policy, name)
        record_writes = () if name in ancestry else state_view.siblings(Key(owner, rollout.subject, POLICY_REVISION))
        if not record_writes:
            continue
        record = record_writes[0].body()
        parents = [parent.revision for parent in _list_parents(state_view, rollout, record)]
        is_repeat = (
            ancestry.issuperset(parents) if parents[1:] else record.is_retry and predecessors.get(name) in ancestry
        )
        # An edit writes its revision and then the index to the same stream, so an index's context covers both.
        if is_repeat or any(covers(context, record_write.dot) for record_write in record_writes):
            ancestry.add(name)
    return ancestry


def _insert_revisions(order: list[str], ids: Sequence[str], ancestry: set[str], known_ids: set[str]) -> None:
    """Adds one index's revisions to `order`. `known_ids` are the ancestors of the indexes that it already has."""
    new_ids = [name for name in ids if name not in known_ids]
    position = next((position for position, name in enumerate(order) if name in ancestry), len(order))
    order[position:position] = new_ids
    # The other indexes have pruned or skipped the rest, which keep their place relative to their predecessors.
    position = len(order)
    for name in reversed(ids):
        if name in order:
            position = order.index(name)
        else:
            order.insert(position, name)


def _list_parents(state_view: StateView, rollout: RolloutId, record: RevisionRecord) -> Iterator[RolloutId]:
    """Yields the parents of a merge revision, and nothing for other revisions."""
    for branch in read_branches(state_view, rollout, record) if is_merge(record) else ():
        yield rollout._replace(revision=branch[0])


def _count_hops(state_view: StateView, owner: str, write: Write) -> int:
    """Returns how far upstream of a domain's nodes a write was made."""
    controllers = get_authority_table(state_view).controllers_on_path(owner)
    return controllers.index(write.origin.controller) if write.origin.controller in controllers else len(controllers)


def _find_offset(state_view: StateView, owner: str, write: Write[RevisionRecord]) -> float:
    stream = committed_state(state_view).streams.get(get_own_stream(owner, write.origin, POLICY_REVISION))
    offset = stream.index.find_offset(write.sequence) if stream else None
    return math.inf if offset is None else offset


def _get_branch_key(rollout: RolloutId, number: int) -> Key[RevisionIndex]:
    return Key(rollout.owner, f"{rollout.subject}.{number}", POLICY_HISTORY)
