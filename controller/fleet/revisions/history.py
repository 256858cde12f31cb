"""Reads a policy's revisions, and determines which of them apply in a domain.

A revision is *staged* if the policy had a rollout strategy when it was created. An unstaged revision has no waves.

- The *latest* revision is the policy as written.
- The *current* revision is the newest revision that is approved or needs no approval. It defines the desired state.
- The *stable* revision is the newest approved revision that has passed all waves.
- The *target* is the current revision, or the stable revision if the current one was aborted.
- The *baseline* is the newest approved unstaged revision. It is assigned to nodes without a pin.

For example, if revision 1 is unstaged, 2 has finished rolling out, 3 was aborted and 4 awaits approval, then 1 is the
baseline, 2 is both stable and the target, 3 is current, and 4 is the latest.

Concurrent edits that merge by field are followed by a *merge revision*. See `branches.py` and `merges.py`.

A policy that does not exist has no revision after its last deletion. Such a revision is an *orphan*: an honest edit of
a policy whose creation a revocation has since voided. It carries the thief's content, so it counts as void too.

Whether a revision needs approval is recorded at the edit, and is the same in every domain. Pauses and aborts can differ
between domains, so a history is always read for one domain.

In an air-gapped site (see `sites.py`), the current revision is *withheld* until it is stable or cleared for sites, and
the fleet's stable revision is the target in the meantime. The site's own stable revision is the last one that has
passed the site's waves.
"""

import copy
import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import dropwhile, islice, takewhile
from typing import Final
from weakref import WeakKeyDictionary

from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.branches import (
    find_concurrency,
    find_missing_parent,
    find_sidelined,
    join_indexes,
    read_branches,
)
from controller.fleet.revisions.decisions import RolloutId, read_decisions, read_local_decisions
from controller.fleet.revisions.inheritance import add_holds, inherit_decisions
from controller.fleet.revisions.local_stops import add_local_stops
from controller.fleet.revisions.revision import Revision
from controller.fleet.revisions.sites import find_site, read_clearance_ms
from controller.fleet.state_view import StateView, committed_state, exists, get_authority_table, get_resource_name
from federation.events.aspects import (
    EXISTENCE,
    POLICY,
    POLICY_HISTORY,
    POLICY_REVISION,
    ROLLOUT_DECISION_LOG,
    SITE_CLEARANCE,
)
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.events.merge import Siblings
from federation.fields.join import is_concurrent, merge_fields
from federation.rules.authority import AuthorityTable
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.state.table import SubjectTable
from souverix.internal.v1.revisions_pb2 import RevisionIndex, RolloutStop
from souverix.unknown_fields import serialize_canonical
from souverix.v1.policy_pb2 import PolicySpec
from souverix.v1.rollout_pb2 import RolloutStrategy

#: The aspects that affect a policy history, in addition to the policy's existence.
REVISION_ASPECTS: Final[frozenset[Aspect]] = frozenset(
    {POLICY, POLICY_HISTORY, POLICY_REVISION, ROLLOUT_DECISION_LOG, SITE_CLEARANCE}
)

#: The collections that policy histories are read from.
HISTORY_COLLECTIONS: Final = ("policies", "revisions", "stops")

#: The fields of a policy that are rolled out. All others apply immediately.
SNAPSHOT_FIELDS: Final = ("components", "configuration_mode", "version", "tags", "priority", "enforced")


@dataclass(frozen=True, eq=False)
class PolicyHistory:
    """A policy and its revisions, evaluated for one domain. Its messages are shared, and must not be modified."""

    owner: str
    policy: str
    domain: str
    #: The last written spec, even if the policy is deleted.
    last_spec: PolicySpec
    exists: bool
    index: RevisionIndex
    #: The retained revisions that have been replicated to this controller, newest first.
    revisions: tuple[Revision, ...]
    #: The air-gapped site that contains `domain`, or an empty string.
    site: str = ""
    #: The IDs in `index` that `revisions` omits because they are orphans.
    orphan_ids: frozenset[str] = frozenset()
    _specs: dict[str, PolicySpec] = field(default_factory=dict, repr=False)

    @property
    def subject(self) -> str:
        """The subject under which the policy is stored."""
        return f"policies/{self.policy}"

    @cached_property
    def name(self) -> str:
        """The policy's resource name."""
        return get_resource_name(self.owner, self.subject)

    @property
    def spec(self) -> PolicySpec | None:
        """The spec as written, or None if the policy is deleted."""
        return self.last_spec if self.exists else None

    @cached_property
    def latest(self) -> Revision | None:
        """The newest revision."""
        return next(iter(self.revisions), None)

    @cached_property
    def heads(self) -> list[Revision]:
        """The revisions that no other revision builds on. Only concurrent edits that merge by field leave several."""
        heads, newer_ids = [], set[str]()
        for revision in self.revisions:
            if not (revision.is_deletion and revision.is_loser):
                if newer_ids <= revision.concurrent_ids:
                    heads.append(revision)
                newer_ids.add(revision.id)
        return heads or list(self.revisions[:1])

    @property
    def awaits_merge(self) -> bool:
        """Whether concurrent edits have merged by field, and no revision has all of their changes yet."""
        return self.exists and len(self.heads) > 1

    @cached_property
    def current(self) -> Revision | None:
        """The newest revision that is approved or needs no approval."""
        return next(self._eligible_revisions(), None)

    @cached_property
    def stable(self) -> Revision | None:
        """The newest stable revision, which new nodes and rollbacks get without waiting for a wave.

        A subtree skips the revisions that it has stopped, and a site prefers a revision that it has tested itself. An
        unstaged revision is never skipped, because no node can be pinned to an older one.
        """
        candidates = [
            revision
            for revision in self._eligible_revisions()
            if revision.is_stable and not (revision.is_staged and revision.is_stopped_midway)
        ]
        return max(candidates, key=lambda revision: revision.has_passed_waves, default=None)

    @cached_property
    def baseline(self) -> Revision | None:
        """The newest approved revision that has no rollout strategy. Nodes without a pinned revision run this
        revision.
        """
        return next((revision for revision in self._eligible_revisions() if not revision.is_staged), None)

    @cached_property
    def offered(self) -> Revision | None:
        """The revision that the domain rolls out unless it is aborted. Outside a site, this is the current revision."""
        if not self.site or (self.current and self.current.is_cleared_for_site):
            return self.current
        return next(
            (
                revision
                for revision in self._eligible_revisions()
                if revision.is_stable or revision.decisions.stable_ms is not None
            ),
            None,
        )

    @cached_property
    def withheld(self) -> Revision | None:
        """The current revision, if the domain's site must wait until it is stable."""
        current = self.current
        return current if current and not (current is self.offered or current.is_aborted) else None

    @cached_property
    def target(self) -> Revision | None:
        """The revision to which nodes are moving.

        After an abort, this is the stable revision, or a newer one that is only paused locally. A pause must not roll
        back the nodes that already run the paused revision.
        """
        if not (self.offered and self.offered.is_aborted):
            return self.offered
        return next((revision for revision in self._eligible_revisions() if revision.has_passed_waves), self.stable)

    @cached_property
    def withdrawn_specs(self) -> list[PolicySpec]:
        """The specs that the target replaces, and that declare a component or select nodes that the target does not.

        Such nodes can change although the target does not mention them, because another policy's values take effect.
        """
        if (target := self.target) is None:
            return []
        specs = []
        for revision in islice(dropwhile(lambda other: other is not target, self._eligible_revisions()), 1, None):
            spec, kept = revision.spec, target.spec
            is_kept = set(spec.components) <= set(kept.components) and set(spec.tags) >= set(kept.tags)
            if not (revision.is_deletion or revision.is_aborted) and (target.is_deletion or not is_kept):
                specs.append(spec)
            if revision.is_stable:
                break
        return specs

    @cached_property
    def is_staged(self) -> bool:
        """Whether the current revision has a rollout strategy."""
        return self.current is not None and self.current.is_staged

    @property
    def is_fully_deleted(self) -> bool:
        """Whether the policy was deleted, and its deletion has passed all waves."""
        return self.spec is None and self.stable is self.latest

    @cached_property
    def strategy(self) -> RolloutStrategy:
        """The effective strategy. A strategy change that awaits approval is not effective yet."""
        current = self.current
        if current is None or (current is self.latest and not current.is_under_review):
            return self.last_spec.strategy
        return (current.decisions.approval or current.spec).strategy

    @cached_property
    def awaits_approval(self) -> bool:
        """Whether the latest revision or its strategy is waiting for approval. Before a merge, nothing is."""
        latest = None if self.awaits_merge else self.latest
        return latest is not None and (not latest.is_approved or self.strategy != self.last_spec.strategy)

    @property
    def local_retries(self) -> int:
        """How often the domain and its ancestors have retried the policy's rollouts locally."""
        return self.latest.decisions.local_retries if self.latest else 0

    @property
    def revisions_with_releases(self) -> tuple[Revision, ...]:
        """The revisions whose releases must be retained. Empty once the policy's deletion has finished rolling out."""
        return () if not self.exists and self.stable is self.latest else self.revisions

    @property
    def authors(self) -> set[str]:
        """The principals who cannot approve the policy, because they have changed it since its last approval."""
        authors, latest = set(self.index.authors), self.latest
        # The index retains only a limited number of authors.
        if latest is not None and not latest.is_approved:
            authors.add(latest.record.author)
        return authors

    def find(self, revision_id: str) -> Revision | None:
        """Returns a retained revision, or None. Use `read_revision` to find pruned revisions as well."""
        return next((revision for revision in self.revisions if revision.id == revision_id), None)

    def is_older(self, revision: Revision, other: Revision) -> bool:
        """Returns whether `revision` is older than `other`."""
        ids = [retained.id for retained in self.revisions]
        if revision.id in ids and other.id in ids:
            return ids.index(revision.id) > ids.index(other.id)
        return (revision.generation, revision.id in ids) < (other.generation, other.id in ids)

    def has_undo_between(self, older: Revision | None, newer: Revision) -> bool:
        """Returns whether `newer`, or a revision between the two, is an undo. `older` is None for no lower bound."""
        return any(
            revision.is_undo
            and (older is None or self.is_older(older, revision))
            and not self.is_older(newer, revision)
            for revision in self.revisions
        )

    def find_undo(self, revision: Revision) -> Revision | None:
        """Returns the newest revision that undoes `revision`, or None. It may still await approval.

        An undo restores content from before `revision`. Contents are compared, so that an approved revert in Git counts
        like `rollout undo`. For example, with the versions in the order of their revisions:

            1.0, 2.0, 1.0           2.0 is undone.
            1.0, 2.0, 3.0, 2.0      3.0 is undone, and 1.0 is not.
            1.0, 2.0, 1.0, 2.0      Nothing is undone by an edit, which tries 2.0 again. `rollout undo` undoes 1.0.
        """
        if revision.id not in self._undos:
            self._undos[revision.id] = self._search_undo(revision)
        return self._undos[revision.id]

    @cached_property
    def _undos(self) -> dict[str, Revision | None]:
        return {}

    @cached_property
    def _contents(self) -> list[bytes]:
        """A digest of each revision's rolled-out fields."""
        return [spec_digest(with_snapshot(PolicySpec(), revision.spec)) for revision in self.revisions]

    def _search_undo(self, revision: Revision) -> Revision | None:
        position = next((index for index, other in enumerate(self.revisions) if other.id == revision.id), 0)
        if not position:
            return None
        entries, own = list(zip(self.revisions, self._contents, strict=True)), self._contents[position]
        newer, origin = entries[:position], max(index for index, content in enumerate(self._contents) if content == own)
        reverts = {content for other, content in entries[origin + 1 :] if not (other.is_aborted or other.is_deletion)}
        new_contents = {content for other, content in newer if not (other.is_undo or other.is_retry)}
        new_contents.difference_update(self._contents[position:])
        undos = {content for other, content in newer if other.is_undo} - new_contents
        # An abort returns all nodes to the target, unless an undo of it was still going on.
        is_restored = self.target is not self.offered and self.target is self.revisions[position]
        aborted_contents = set[bytes]()
        for other, content in newer:
            if other.is_aborted:
                aborted_contents.add(content)  # The abort of a retry or a promotion also ends the undo that it repeats.
            if other.is_aborted or other.is_loser or other.is_sidelined or other.id in revision.concurrent_ids:
                continue
            if not other.is_approved:
                if other is self.latest and content != own and content in undos:
                    return other
            elif content == own:
                return None
            elif (content in undos or content in reverts) and content not in aborted_contents:
                return None if is_restored and other.decisions.is_paused else other
        return None

    def is_ahead_of_target(self, revision: Revision) -> bool:
        """Returns whether a node keeps `revision` instead of returning to the target.

        That is so if the node received it before its domain became part of a site, or before a merge that was aborted.
        It is also so after any abort if the target was being undone.
        """
        aborted = self.offered if self.offered and self.offered.is_aborted else None
        keeps_pins = aborted and (aborted.branches or (self.target and self.find_undo(self.target)))
        if revision.is_aborted or not (self.withheld or keeps_pins):
            return False
        return self.is_ahead(revision, self.target)

    def is_ahead(self, revision: Revision, other: Revision | None) -> bool:
        """Returns whether `revision` can have changes that `other` lacks."""
        return other is None or other.id in revision.concurrent_ids or self.is_older(other, revision)

    def get_effective_spec(self, revision: Revision) -> PolicySpec:
        """Returns the content of `revision`, combined with the latest values of the policy fields that bypass
        rollouts.
        """
        if revision.id not in self._specs:
            base = PolicySpec() if revision.is_deletion else self.last_spec
            self._specs[revision.id] = with_snapshot(base, revision.spec)
        return self._specs[revision.id]

    def _eligible_revisions(self) -> Iterator[Revision]:
        """Yields the revisions that nodes may run, newest first.

        A revision that lost a conflict is treated as an earlier edit, because nodes may already be running it. However,
        a losing revision is skipped if it was written upstream without a rollout strategy. Such a revision never
        reached the nodes, and would otherwise be applied to all nodes simultaneously.
        """
        for revision in self.revisions:
            is_discarded = revision.is_loser and revision.record.is_from_upstream and not revision.is_staged
            if revision.is_approved and not (is_discarded or revision.is_sidelined):
                yield revision


def read_policy_history(state_view: StateView, owner: str, policy: str, domain: str = "") -> PolicyHistory:
    """Returns a policy's history as seen from `domain`, which defaults to the policy's own domain, `owner`.

    The result is cached: the same object is returned until one of the underlying records changes.
    """
    domain = domain or owner
    cache = _CACHES.setdefault(committed_state(state_view).table, {})
    cache_entry = cache.get((owner, policy, domain))
    if cache_entry is not None and cache_entry[1].are_unchanged_in(state_view):
        return cache_entry[0]
    recorder = _ReadRecorder(state_view, owner, domain)
    history = _build_history(recorder, owner, policy, domain)
    if recorder.inputs.are_unchanged_in(committed_state(state_view)):
        cache[owner, policy, domain] = history, recorder.inputs
    return history


def histories_in(state_view: StateView, owner: str, domain: str = "") -> list[PolicyHistory]:
    """Returns the histories of the committed policies of `owner`, including deleted ones, ordered by ID."""
    subjects = sorted(committed_state(state_view).iter_subjects(owner, "policies"))
    return [read_policy_history(state_view, owner, subject.partition("/")[2], domain) for subject in subjects]


def histories_on_path(state_view: StateView, domain: str) -> list[PolicyHistory]:
    """Returns the histories of all policies that a domain declares or inherits, from the root down."""
    return [history for owner in path_to(state_view, domain) for history in histories_in(state_view, owner, domain)]


def read_revision(state_view: StateView, history: PolicyHistory, revision_id: str) -> Revision | None:
    """Returns a policy revision, even if it was pruned, or None if it or one of its parents is void or unreplicated."""
    if revision_id in history.orphan_ids:
        return None
    return history.find(revision_id) or next(
        _read_complete_revisions(state_view, history.owner, history.policy, history.domain, [revision_id]), None
    )


def get_policy_for_key(key: Key) -> tuple[str, str] | None:
    """Returns the domain and ID of the policy or job that a state key belongs to, or None for unrelated keys."""
    kind, _, rest = key.subject.partition("/")
    if kind in ("policies", "revisions"):
        return key.domain, rest.partition(".")[0]
    if kind == "stops":
        owner, _, rest = rest.partition(".")
        return owner, rest.partition(".")[0]
    return None


def get_history_keys(state: FederationState, domain: str) -> list[Key]:
    """Returns the state keys that are needed to read a domain's policy histories."""
    keys: list[Key] = []
    for kind, aspects in (
        ("policies", (EXISTENCE, POLICY, POLICY_HISTORY)),
        ("revisions", (POLICY_REVISION, POLICY_HISTORY, ROLLOUT_DECISION_LOG, SITE_CLEARANCE)),
        ("stops", (ROLLOUT_DECISION_LOG, SITE_CLEARANCE)),
    ):
        keys += (Key(domain, subject, aspect) for subject in state.iter_subjects(domain, kind) for aspect in aspects)
    return keys


def with_snapshot(spec: PolicySpec, source: PolicySpec) -> PolicySpec:
    """Returns a copy of `spec` that has the `SNAPSHOT_FIELDS` of `source`."""
    result = copy.deepcopy(spec)
    for name in SNAPSHOT_FIELDS:
        result.ClearField(name)
    result.MergeFrom(PolicySpec(**{name: getattr(source, name) for name in SNAPSHOT_FIELDS}))
    return result


def spec_digest(spec: PolicySpec | None) -> bytes:
    """Returns the `RevisionIndex.spec_digest` of a spec; None stands for a deletion."""
    if spec is None:
        return b""
    return hashlib.sha256(serialize_canonical(spec)).digest()[:16]


def _build_history(state_view: StateView, owner: str, policy: str, domain: str) -> PolicyHistory:
    subject = f"policies/{policy}"
    spec = POLICY.read(state_view, owner, subject)
    is_live = spec is not None and exists(state_view, owner, subject)
    writes = state_view.siblings(Key(owner, subject, POLICY_HISTORY))
    key = Key(owner, subject, POLICY)
    if (
        len(writes) > 1
        and len(specs := state_view.siblings(key)) > 1
        and merge_fields(key, specs, committed_state(state_view).rank)
    ):
        index, sides = join_indexes(state_view, owner, policy, writes, exists=is_live)
    else:
        index, sides = _merge_indexes(writes, spec if is_live else None), []
    stored = list(_read_revisions(state_view, owner, policy, domain, index.revisions, index.losers))
    orphan_ids = frozenset() if is_live else _find_orphans(state_view, owner, subject, stored)
    stored = stored[len(orphan_ids) :]
    revisions = inherit_decisions(add_holds(_add_concurrency(state_view, domain, stored, sides)))
    if local_stops := read_local_decisions(state_view, RolloutId(owner, policy, ""), domain).stops:
        revisions = add_local_stops(
            revisions, local_stops, partial(_read_complete_revisions, state_view, owner, policy, domain)
        )
    if spec is not None and not is_live and revisions and revisions[0].is_staged:
        # The last spec may come from an edit that lost a conflict with the deletion.
        spec.strategy.CopyFrom(revisions[0].spec.strategy)
    site = find_site(get_authority_table(state_view), owner, domain)
    history = PolicyHistory(owner, policy, domain, spec or PolicySpec(), is_live, index, revisions, site, orphan_ids)
    return _hold_target_for_merge(_pause_undone_target(_abort_edits_since_undo(history)))


def _find_orphans(state_view: StateView, owner: str, subject: str, stored: Iterable[Revision]) -> frozenset[str]:
    """Returns the IDs of the revisions that follow a policy's last deletion although no valid write has created it."""
    existence = EXISTENCE.read(state_view, owner, subject)
    if existence is not None and existence.exists:  # The policy's domain is retired.
        return frozenset()
    return frozenset(revision.id for revision in takewhile(lambda revision: not revision.is_deletion, stored))


def _add_concurrency(
    state_view: StateView, domain: str, stored: list[Revision], sides: Sequence[set[str]]
) -> list[Revision]:
    """Marks concurrent and sidelined revisions, and drops the merge revisions that lack a parent.

    `sides` are those of the concurrent indexes. The branches of a dropped revision still count, and are merged again.
    """
    forks = [fork for fork in (sides, *(revision.branches for revision in stored)) if fork]
    if not forks:
        return stored
    revisions = [revision for revision in stored if _is_complete(state_view, revision)]
    if not (concurrency := find_concurrency(forks, {revision.id for revision in revisions})):
        return revisions
    sidelined = find_sidelined(state_view, stored[0].owner, stored[0].policy, domain, concurrency)
    return [
        replace(
            revision, concurrent_ids=concurrency.get(revision.id, frozenset()), is_sidelined=revision.id in sidelined
        )
        for revision in revisions
    ]


def _hold_target_for_merge(history: PolicyHistory) -> PolicyHistory:
    """Stops the rollout of one side's revision while the revision that merges it is missing or awaits approval."""
    count = history.revisions.index(history.current) + 1 if history.current else 0
    if not any(revision.concurrent_ids for revision in history.revisions[:count]):
        return history
    revisions = (
        replace(revision, is_held_for_merge=True) if revision is history.target and revision.is_staged else revision
        for revision in history.revisions
    )
    return replace(history, revisions=tuple(revisions))


def _abort_edits_since_undo(history: PolicyHistory) -> PolicyHistory:
    """Extends an abort to the unfinished edits that followed an undo, so that their nodes return to the undo.

    Without an undo, those nodes simply return to the target.
    """
    aborted, target = history.offered, history.target
    if not (aborted and aborted.is_aborted and target) or aborted.branches or not (undo := history.find_undo(target)):
        return history
    revisions = list(history.revisions)
    for position in range(revisions.index(aborted) + 1, revisions.index(undo)):
        decisions = revisions[position].decisions
        stops = (*decisions.stops, *aborted.decisions.stops)
        revisions[position] = replace(revisions[position], decisions=decisions._replace(stops=stops))
    return replace(history, revisions=tuple(revisions))


def _pause_undone_target(history: PolicyHistory) -> PolicyHistory:
    """Pauses a site's target while a withheld revision deletes the policy or undoes the target."""
    withheld, target = history.withheld, history.target
    if withheld is None or target is None or not target.is_staged:
        return history
    if not (withheld.is_deletion or history.find_undo(target)):
        return history
    revisions = list(history.revisions)
    position = revisions.index(target)
    pause = RolloutStop(
        reason=f"revision {target.id} is being undone", principal=f"controller:{history.owner}", domain=history.owner
    )
    decisions = target.decisions._replace(stops=(*target.decisions.stops, pause))
    revisions[position] = replace(target, decisions=decisions, is_being_undone=True)
    return replace(history, revisions=tuple(revisions))


def _read_complete_revisions(
    state_view: StateView, owner: str, policy: str, domain: str, ids: Iterable[str]
) -> Iterator[Revision]:
    return filter(partial(_is_complete, state_view), _read_revisions(state_view, owner, policy, domain, ids))


def _is_complete(state_view: StateView, revision: Revision) -> bool:
    """Returns whether a revision may be used. A merge revision must not deliver the changes of a void parent."""
    return not (revision.is_merge and find_missing_parent(state_view, revision.rollout))


def _read_revisions(
    state_view: StateView, owner: str, policy: str, domain: str, ids: Iterable[str], losers: Iterable[str] = ()
) -> Iterator[Revision]:
    loser_ids, site = set(losers), find_site(get_authority_table(state_view), owner, domain)
    for revision_id in ids:
        rollout = RolloutId(owner, policy, revision_id)
        if write := state_view.winner(Key(owner, rollout.subject, POLICY_REVISION)):
            record, decisions = write.body(), read_decisions(state_view, rollout, domain)
            is_cleared = site and read_clearance_ms(state_view, rollout, owner) is not None
            is_aborted_upstream = any(stop.abort and not stop.is_local for stop in decisions.stops)
            yield Revision(
                *rollout,
                record,
                decisions,
                revision_id in loser_ids,
                site=site,
                site_passed_ms=read_clearance_ms(state_view, rollout, site) if site else None,
                is_cleared_for_site=bool(is_cleared and not is_aborted_upstream),
                branches=read_branches(state_view, rollout, record),
            )


def _merge_indexes(writes: Siblings[RevisionIndex], spec: PolicySpec | None) -> RevisionIndex:
    """Merges the revision indexes of concurrent edits, ordering the losing edits before the edit that wrote `spec`.

    For example, if the winner has [3a, 2, 1] and the loser has [3b, 2, 1], newest first, the result is [3a, 3b, 2, 1].
    The winner is identified by its spec digest, so the order is consistent with any conflict strategy.
    """
    indexes = [write.body() for write in sorted(writes, key=lambda sibling: (sibling.hlc, sibling.dot), reverse=True)]
    if len(indexes) < 2:
        return indexes[0] if indexes else RevisionIndex()
    digest = spec_digest(spec)
    winner, *losing_indexes = sorted(indexes, key=lambda index: index.spec_digest != digest)
    ordered_ids, losing_ids = list(winner.revisions), {loser for index in indexes for loser in index.losers}
    for losing_index in losing_indexes:
        ids = list(losing_index.revisions)
        common_index = next((offset for offset, revision_id in enumerate(ids) if revision_id in ordered_ids), len(ids))
        position = max(1, ordered_ids.index(ids[common_index])) if common_index < len(ids) else len(ordered_ids)
        ordered_ids[position:position] = ids[:common_index]
        losing_ids.update(ids[:common_index])
    return RevisionIndex(
        spec_digest=winner.spec_digest,
        revisions=ordered_ids,
        losers=[revision_id for revision_id in ordered_ids[1:] if revision_id in losing_ids],
        authors=dict.fromkeys(author for index in (*losing_indexes, winner) for author in index.authors),
    )


class _HistoryInputs:
    """The records that a history was computed from, used to validate the cache."""

    def __init__(self, tree: AuthorityTable, owner: str, domain: str) -> None:
        self.siblings: dict[Key, Siblings] = {}
        #: The winners of conflicts, which can change without a write to their key.
        self.winners: dict[Key, Write | None] = {}
        self._owner, self._domain = owner, domain
        self._place = self._find_place(tree)
        self._verified_offset = -1

    def are_unchanged_in(self, state_view: StateView) -> bool:
        """Returns whether the inputs are unchanged in `state_view`. Committed state is compared once per commit."""
        state = committed_state(state_view)
        if not isinstance(state_view, FederationState | StateScan):
            return self._match(state_view)
        if self._verified_offset != state.next_offset and self._match(state):
            self._verified_offset = state.next_offset
        return self._verified_offset == state.next_offset

    def _match(self, state_view: StateView) -> bool:
        return (
            list(map(state_view.siblings, self.siblings)) == list(self.siblings.values())
            and all(state_view.winner(key) == write for key, write in self.winners.items())
            and self._find_place(get_authority_table(state_view)) == self._place
        )

    def _find_place(self, tree: AuthorityTable) -> tuple[tuple[str, ...] | None, str]:
        """Returns the domain's path and its site."""
        return tree.get_path(self._domain), find_site(tree, self._owner, self._domain)


class _ReadRecorder:
    """A `StateView` wrapper that records every read."""

    def __init__(self, state_view: StateView, owner: str, domain: str) -> None:
        self.state, self.authority = committed_state(state_view), get_authority_table(state_view)
        self.inputs = _HistoryInputs(self.authority, owner, domain)
        self._state_view = state_view

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """See `StateView.siblings`."""
        siblings = self.inputs.siblings[key] = self._state_view.siblings(key)
        return siblings

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """See `StateView.winner`."""
        winner = self._state_view.winner(key)
        if is_concurrent(self.siblings(key)):
            self.inputs.winners[key] = winner
        return winner


#: The histories of each state, by owner, policy and domain. A rebuilt state has a new table, and so an empty cache.
_CACHES: Final = WeakKeyDictionary[SubjectTable, dict[tuple[str, str, str], tuple[PolicyHistory, _HistoryInputs]]]()
