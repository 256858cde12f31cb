"""Records the revision that an edit of a policy creates, and prunes the policy's history."""

from __future__ import annotations

import hashlib
from functools import partial
from typing import Final

from controller.fleet.domain_rules import path_to
from controller.fleet.facts import Facts, committed_state, exists, timestamp
from controller.fleet.revisions.approvals import after_requirements_ms, approval_domains
from controller.fleet.revisions.history import (
    PolicyHistory,
    Revision,
    generation_of,
    histories_in,
    history_of,
    spec_digest,
    with_snapshot,
)
from controller.fleet.revisions.marks import RolloutId, Writer
from controller.fleet.supply.release_index import ReleaseIndex
from federation.events.aspects import EXISTENCE, POLICY, POLICY_HISTORY, POLICY_REVISION
from federation.writes.proposal import Proposal
from souverix.internal.v1.facts_pb2 import Existence
from souverix.internal.v1.revisions_pb2 import RevisionIndex, RevisionRecord
from souverix.v1.policy_pb2 import PolicySpec

#: Number of revisions before the stable one that are retained.
EARLIER_REVISIONS: Final = 10

#: Maximum length of a history whose revisions never become stable. Revisions that are in effect come on top.
MAX_REVISIONS: Final = 100

#: Maximum number of authors that are remembered between two approvals.
MAX_AUTHORS: Final = 64


def write_policy(
    proposal: Proposal,
    owner: str,
    policy: str,
    spec: PolicySpec | None,
    *,
    principal: str,
    unconfirmed: bool = False,
) -> str:
    """Creates, replaces or (with None) deletes a policy without any checks, and returns its latest revision ID."""
    write = partial(proposal.write, principal=principal, unconfirmed=unconfirmed)
    history, now_ms = history_of(proposal, owner, policy), proposal.wall_ms
    revision = draft_revision(proposal, write, history, spec, author=principal, now_ms=now_ms)
    draft_spec(proposal, write, history, spec, now_ms)
    return revision


def draft_spec(
    facts: Facts, write: Writer, history: PolicyHistory, spec: PolicySpec | None, now_ms: int
) -> None:
    """Drafts the spec of a policy, or its deletion if `spec` is None."""
    owner, subject = history.owner, history.subject
    if exists(facts, owner, subject) != (spec is not None):
        write(owner, subject, EXISTENCE, Existence(exists=spec is not None, time=timestamp(now_ms)))
    if spec is not None:
        write(owner, subject, POLICY, spec)


def draft_revision(
    facts: Facts,
    write: Writer,
    history: PolicyHistory,
    spec: PolicySpec | None,
    *,
    author: str,
    now_ms: int,
    cause: str = "",
    skip_waves: bool = False,
) -> str:
    """Records an edit in a policy's history, and returns the ID of the latest revision afterwards.

    `facts` and `history` are from before the edit. `spec` is the new spec, or None for a deletion. An edit that keeps
    the snapshot creates a revision only if it has a `cause`, as a retry does.
    """
    views, latest = domain_views(facts, history), history.latest
    ids = _retained(views)
    snapshot = _snapshot(history, spec)
    is_same = (
        latest is not None
        and latest.is_deletion == (spec is None)
        and is_same_revision(latest.spec, snapshot)
    )
    if cause or not is_same:
        record = RevisionRecord(
            spec=snapshot,
            deleted=spec is None,
            author=author,
            create_time=timestamp(after_requirements_ms(facts, history.owner, now_ms)),
            cause=cause,
            release_digests=release_digests(facts, history.owner, snapshot),
            skip_waves=skip_waves,
            is_retry=is_same,
            is_from_upstream=_is_upstream_of(facts, history.owner),
            needs_approval=snapshot.strategy.needs_approval or _passes_on_approval(latest),
        )
        rollout = RolloutId(history.owner, history.policy, _new_id(facts, history, record))
        record.inherited_revisions.extend(_inherited_revisions(facts, history.owner, snapshot))
        write(history.owner, rollout.subject, POLICY_REVISION, record)
        ids.insert(0, rollout.revision)
    authors = [] if _is_reviewed(views) else list(history.index.authors)
    if (cause or spec != history.spec) and author not in authors:
        authors.append(author)
    index = RevisionIndex(
        spec_digest=spec_digest(spec),
        revisions=ids,
        losers=[each for each in history.index.losers if each in ids],
        authors=authors[-MAX_AUTHORS:],
    )
    write(history.owner, history.subject, POLICY_HISTORY, index)
    return ids[0]


def snapshot_of(spec: PolicySpec) -> PolicySpec:
    """Returns the fields of a spec that are rolled out."""
    return with_snapshot(PolicySpec(), spec)


def is_same_revision(one: PolicySpec, other: PolicySpec) -> bool:
    """Returns whether an edit from one spec to the other creates no revision."""
    return (
        snapshot_of(one) == snapshot_of(other)
        and one.HasField("strategy") == other.HasField("strategy")
        and one.strategy.needs_approval == other.strategy.needs_approval
    )


def release_digests(facts: Facts, owner: str, spec: PolicySpec) -> dict[str, str]:
    """Returns the digests to which the versions of a spec resolve now, by component."""
    index = ReleaseIndex(facts)
    return {
        name: artifact.claim.digest
        for name, component in spec.components.items()
        if component.target_version
        and (artifact := next(index.artifacts(owner, component.target_version, name), None))
    }


def domain_views(facts: Facts, history: PolicyHistory) -> list[PolicyHistory]:
    """Returns a history, followed by the views of the downstream domains that have their own approval requirement."""
    upstream = path_to(facts, history.domain)
    downstream = (each for each in approval_domains(facts, history.domain) if each not in upstream)
    return [history, *(history_of(facts, history.owner, history.policy, d) for d in downstream)]


def _snapshot(history: PolicyHistory, spec: PolicySpec | None) -> PolicySpec:
    """Returns the content of a revision. A deletion is an empty revision under the last strategy."""
    snapshot, source = snapshot_of(spec or PolicySpec()), spec or history.last_spec
    if source.HasField("strategy"):
        snapshot.strategy.CopyFrom(source.strategy)
    return snapshot


def _inherited_revisions(facts: Facts, owner: str, spec: PolicySpec) -> list[str]:
    """See `RevisionRecord.inherited_revisions`."""
    versioned = _versioned_components(spec)
    return [
        each.stable.id
        for ancestor in path_to(facts, owner)[:-1]
        for each in histories_in(facts, ancestor, owner)
        if each.stable and versioned & _versioned_components(each.stable.spec)
    ]


def _versioned_components(spec: PolicySpec) -> set[str]:
    return {name for name, component in spec.components.items() if component.target_version}


def _passes_on_approval(previous: Revision | None) -> bool:
    """Returns whether the next revision needs approval in any case: clearing `needs_approval` must be approved too."""
    return previous is not None and (
        previous.spec.strategy.needs_approval
        or (previous.record.needs_approval and not previous.is_approved)
    )


def _is_upstream_of(facts: Facts, domain: str) -> bool:
    """Returns whether another controller stands between this one and the nodes of a domain."""
    state = committed_state(facts)
    records = (state.authority.records.get(each) for each in reversed(path_to(facts, domain)))
    serving = next((each.controller for each in records if each and each.controller), "")
    return serving != state.controller


def _is_reviewed(views: list[PolicyHistory]) -> bool:
    """Returns whether all edits so far are approved, or have taken effect without needing approval."""
    latest = views[0].latest
    is_settled = latest is None or latest.is_stable or latest.marks.approval is not None
    return is_settled and not any(each.awaits_approval for each in views)


def _new_id(facts: Facts, history: PolicyHistory, record: RevisionRecord) -> str:
    """Returns an ID that differs from that of any concurrent edit, even one with the same content."""
    state = committed_state(facts)
    generation = 1 + max(map(generation_of, history.index.revisions), default=0)
    origin = f"{state.controller}\0{state.next_offset}\0{history.name}\0".encode()
    digest = hashlib.sha256(origin + record.SerializeToString(deterministic=True))
    return f"{generation}-{digest.hexdigest()[:8]}"


def _retained(views: list[PolicyHistory]) -> list[str]:
    """Returns the IDs to keep: the stable revision, later and some earlier ones, and all that a domain still uses."""
    history = views[0]
    ids = list(history.index.revisions)
    recent = ids.index(history.stable.id) + 1 + EARLIER_REVISIONS if history.stable else len(ids)
    in_use = {r.id for each in views for r in (each.current, each.stable, each.baseline) if r}
    return [each for n, each in enumerate(ids) if n < min(recent, MAX_REVISIONS) or each in in_use]
