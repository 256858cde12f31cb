"""Records policy edits as revisions, and prunes the revision history."""

import hashlib
from collections.abc import Sequence
from typing import Final

from controller.fleet.domain_rules import find_approval_domain, path_to
from controller.fleet.revisions.branches import Branch, is_merge, write_branches
from controller.fleet.revisions.decisions import RolloutId, Writer, parse_generation
from controller.fleet.revisions.history import PolicyHistory, histories_in, spec_digest, with_snapshot
from controller.fleet.revisions.holds import Hold, read_fields
from controller.fleet.revisions.revision import Revision
from controller.fleet.state_view import StateView, committed_state, exists, timestamp
from controller.fleet.supply.release_index import ReleaseIndex
from federation.events.aspects import EXISTENCE, POLICY, POLICY_HISTORY, POLICY_REVISION
from souverix.internal.v1.records_pb2 import Existence
from souverix.internal.v1.revisions_pb2 import RevisionIndex, RevisionRecord
from souverix.v1.policy_pb2 import PolicySpec

#: The number of revisions older than the stable revision to retain.
EARLIER_REVISIONS: Final = 10

#: The maximum history length if no revision becomes stable. Revisions that are still in use are retained in addition.
MAX_REVISIONS: Final = 100

#: Maximum number of authors that are remembered between two approvals.
MAX_AUTHORS: Final = 64

_MAX_UINT64: Final = 2**64 - 1


def draft_spec(
    state_view: StateView, write: Writer, history: PolicyHistory, spec: PolicySpec | None, now_ms: int
) -> None:
    """Writes the spec of a policy, or deletes the policy if `spec` is None."""
    owner, subject = history.owner, history.subject
    if exists(state_view, owner, subject) != (spec is not None):
        write(owner, subject, EXISTENCE, Existence(exists=spec is not None, time=timestamp(now_ms)))
    if spec is not None:
        write(owner, subject, POLICY, spec)


def draft_revision(
    state_view: StateView,
    write: Writer,
    history: PolicyHistory,
    spec: PolicySpec | None,
    *,
    author: str,
    now_ms: int,
    cause: str = "",
    skip_waves: bool = False,
    is_undo: bool = False,
) -> str:
    """Records an edit in a policy's history, and returns the resulting latest revision ID.

    Args:
        state_view: The state before the edit.
        write: Drafts one event.
        history: The policy's history before the edit.
        spec: The new spec, or None for a deletion.
        author: The principal that made the edit.
        cause: Describes a retry, promotion or undo. If set, a revision is created even if the content is unchanged.
        skip_waves: Whether all waves of the new revision are open from the start.
        is_undo: Whether `spec` has the content of an earlier revision that a user has asked to restore.
    """
    latest, revision_id = history.latest, ""
    is_unchanged = (
        latest is not None
        and not history.awaits_merge
        and latest.is_deletion == (spec is None)
        and is_same_revision(latest.spec, _get_revision_content(history, spec))
    )
    if cause or not is_unchanged:
        record = build_record(state_view, history, spec, author=author, now_ms=now_ms)
        record.cause = cause or (f"edit and {describe_merge(history)}" if len(history.heads) > 1 else "")
        record.skip_waves, record.is_retry, record.is_undo = skip_waves, is_unchanged, is_undo and not is_unchanged
        revision_id = _generate_revision_id(state_view, history, record)
        write_record(state_view, write, history, RolloutId(history.owner, history.policy, revision_id), record)
    authors = [] if _is_reviewed(history) else list(history.index.authors)
    if (cause or spec != history.spec) and author not in authors:
        authors.append(author)
    write_index(write, history, spec, revision_id, authors)
    return revision_id or history.revisions[0].id


def build_record(
    state_view: StateView, history: PolicyHistory, spec: PolicySpec | None, *, author: str, now_ms: int
) -> RevisionRecord:
    """Builds the revision for a spec, or for a deletion if `spec` is None."""
    snapshot = _get_revision_content(history, spec)
    return RevisionRecord(
        spec=snapshot,
        deleted=spec is None,
        author=author,
        create_time=timestamp(now_ms),
        release_digests=release_digests(state_view, history.owner, snapshot),
        is_from_upstream=_is_upstream_of(state_view, history.owner),
        needs_approval=snapshot.strategy.needs_approval or any(map(_inherits_approval_requirement, history.heads)),
        approval_domain=find_approval_domain(state_view, history.owner),
    )


def write_record(
    state_view: StateView, write: Writer, history: PolicyHistory, rollout: RolloutId, record: RevisionRecord
) -> None:
    """Completes and writes a new revision, along with the branches that it merges. `write_index` must follow."""
    known_ms = max((known.record.logical_time_ms for known in history.revisions), default=0)
    record.logical_time_ms = min(max(record.create_time.ToMilliseconds(), known_ms + 1), _MAX_UINT64)
    record.inherited_revisions.extend(_get_inherited_revisions(state_view, history.owner, record.spec))
    if len(history.heads) > 1 or is_merge(record):
        write_branches(write, rollout, (_get_branch(history, head) for head in history.heads))
    write(history.owner, rollout.subject, POLICY_REVISION, record)


def write_index(
    write: Writer, history: PolicyHistory, spec: PolicySpec | None, new_id: str, authors: Sequence[str]
) -> None:
    """Writes a policy's pruned index. `new_id` is the ID of a new revision, or an empty string if there is none."""
    older_ids = [revision_id for revision_id in _get_retained_ids(history) if revision_id != new_id]
    index = RevisionIndex(
        spec_digest=spec_digest(spec),
        revisions=[new_id, *older_ids] if new_id else older_ids,
        losers=[loser for loser in history.index.losers if loser in older_ids],
        authors=authors[-MAX_AUTHORS:],
    )
    write(history.owner, history.subject, POLICY_HISTORY, index)


def describe_merge(history: PolicyHistory) -> str:
    """Names the merge of a policy's heads, such as "merge of 2-3fa9c1d2 and 2-b07e55aa"."""
    *others, last = sorted(head.id for head in history.heads)
    return f"merge of {', '.join(others)} and {last}" if others else f"change of the merged value after {last}"


def extract_snapshot(spec: PolicySpec) -> PolicySpec:
    """Returns the fields of a spec that are rolled out."""
    return with_snapshot(PolicySpec(), spec)


def is_same_revision(first: PolicySpec, second: PolicySpec) -> bool:
    """Returns whether two specs differ only in fields that can be edited without creating a revision."""
    return (
        extract_snapshot(first) == extract_snapshot(second)
        and first.HasField("strategy") == second.HasField("strategy")
        and first.strategy.needs_approval == second.strategy.needs_approval
    )


def find_retained_holds(history: PolicyHistory, spec: PolicySpec) -> list[tuple[Hold, list[str]]]:
    """Returns the users' stops that would still hold after an edit, each with the fields that `spec` retains."""
    if history.latest is None or not history.latest.holds:
        return []
    fields = read_fields(extract_snapshot(spec))
    return [(hold, paths) for hold in history.latest.holds if (paths := hold.retained_fields(fields))]


def describe_unstaged_hold(history: PolicyHistory, spec: PolicySpec) -> str:
    """Explains why an edit cannot remove the strategy of a policy that a user has paused, or returns an empty string.

    A revision without a strategy does not inherit the pause of a staged one, so it would deliver the paused change.
    """
    if spec.HasField("strategy") or history.latest is None or history.latest.is_aborted or not history.latest.is_staged:
        return ""
    return next(
        (
            f"{hold.describe()}, and removing the strategy would deliver its change; first run "
            f"`souverixctl rollout resume {history.owner}/{history.policy}`"
            for hold, _ in find_retained_holds(history, spec)
        ),
        "",
    )


def release_digests(state_view: StateView, owner: str, spec: PolicySpec) -> dict[str, str]:
    """Returns the digest that each component's version currently resolves to, by component name."""
    index = ReleaseIndex(state_view)
    return {
        name: artifact.claim.digest
        for name, component in spec.components.items()
        if component.target_version and (artifact := next(index.artifacts(owner, component.target_version, name), None))
    }


def _get_revision_content(history: PolicyHistory, spec: PolicySpec | None) -> PolicySpec:
    """Returns the content of a new revision. A deletion has no content, but keeps the policy's last strategy."""
    snapshot, source = extract_snapshot(spec or PolicySpec()), spec or history.last_spec
    if source.HasField("strategy"):
        snapshot.strategy.CopyFrom(source.strategy)
    return snapshot


def _get_branch(history: PolicyHistory, head: Revision) -> Branch:
    """Returns a head and those of its ancestors that another head does not build on."""
    head_ids = {other.id for other in history.heads}
    ancestors = (
        revision.id
        for revision in history.revisions
        if revision is not head and head.id not in revision.concurrent_ids and revision.concurrent_ids & head_ids
    )
    return head.id, *ancestors


def _get_inherited_revisions(state_view: StateView, owner: str, spec: PolicySpec) -> list[str]:
    """Returns the stable revision IDs of the ancestor policies that set a version for a component that `spec` also
    versions.
    """
    versioned_components = _versioned_components(spec)
    return [
        history.stable.id
        for ancestor in path_to(state_view, owner)[:-1]
        for history in histories_in(state_view, ancestor, owner)
        if history.stable and versioned_components & _versioned_components(history.stable.spec)
    ]


def _versioned_components(spec: PolicySpec) -> set[str]:
    return {name for name, component in spec.components.items() if component.target_version}


def _inherits_approval_requirement(previous_revision: Revision) -> bool:
    """Returns whether the revision after `previous_revision` needs approval.

    A revision that turns off `needs_approval` must itself be approved.
    """
    return previous_revision.spec.strategy.needs_approval or (
        previous_revision.record.needs_approval and not previous_revision.is_approved
    )


def _is_upstream_of(state_view: StateView, domain: str) -> bool:
    """Returns whether a domain's nodes are served by a controller other than this one."""
    state = committed_state(state_view)
    records = (state.authority.records.get(ancestor) for ancestor in reversed(path_to(state_view, domain)))
    serving_controller = next((record.controller for record in records if record and record.controller), "")
    return serving_controller != state.controller


def _is_reviewed(history: PolicyHistory) -> bool:
    """Returns whether all edits so far are approved, or have taken effect without needing approval."""
    is_settled = all(head.is_stable or head.decisions.approval is not None for head in history.heads)
    return is_settled and not history.awaits_approval


def _generate_revision_id(state_view: StateView, history: PolicyHistory, record: RevisionRecord) -> str:
    """Generates a revision ID that is unique even among concurrent edits with the same content."""
    state = committed_state(state_view)
    generation = 1 + max(map(parse_generation, history.index.revisions), default=0)
    origin = f"{state.controller}\0{state.next_offset}\0{history.name}\0".encode()
    digest = hashlib.sha256(origin + record.SerializeToString(deterministic=True))
    return f"{generation}-{digest.hexdigest()[:8]}"


def _get_retained_ids(history: PolicyHistory) -> list[str]:
    """Returns the revision IDs to retain.

    These are the stable revision, all newer revisions, up to `EARLIER_REVISIONS` older revisions, and the current
    and baseline revisions. The nodes of another controller can run another branch, so the count of older revisions
    starts after the branches that are concurrent with the stable revision.
    """
    ids = [revision_id for revision_id in history.index.revisions if revision_id not in history.orphan_ids]
    recent_count = len(ids)
    if stable := history.stable:
        last_position = max(ids.index(revision_id) for revision_id in (stable.id, *stable.concurrent_ids))
        recent_count = last_position + 1 + EARLIER_REVISIONS
    in_use = {
        revision.id for revision in (history.current, history.stable, history.baseline, *history.heads) if revision
    }
    in_use.update(hold.revision for hold in (history.latest.holds if history.latest else ()))
    return [
        revision_id
        for index, revision_id in enumerate(ids)
        if index < min(recent_count, MAX_REVISIONS) or revision_id in in_use
    ]
