"""Writes the *merge revision*, which delivers the merged value of a policy's concurrent edits.

Nodes run revisions, and no side's revision has all changes. The master-of-record therefore writes a revision with the
merged content, whose *parents* are the heads of the branches (see `branches.py`). The policy's spec is not rewritten,
because that would give old changes a new timestamp, and would hide them from a void.

The ID derives from the parents and the content, so two controllers that merge the same edits write the same revision.
The merged value can also change without an edit, for example by a timestamp cap. The next merge revision then has only
one parent.
"""

import hashlib
from collections.abc import Sequence
from functools import partial

from controller.fleet.invalid_merges import find_invalid_components
from controller.fleet.revisions import decisions
from controller.fleet.revisions.decisions import DecisionLogDraft, RolloutId, Writer
from controller.fleet.revisions.edits import (
    build_record,
    describe_merge,
    draft_revision,
    extract_snapshot,
    is_same_revision,
    write_index,
    write_record,
)
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.revisions.revision import Revision
from controller.fleet.state_view import StateView, committed_state, find_holds, get_authority_table
from federation.events.aspects import POLICY, POLICY_HISTORY
from federation.events.identifiers import Key
from federation.fields.join import merge_fields
from federation.writes.proposal import Proposal
from souverix.internal.v1.revisions_pb2 import RevisionRecord
from souverix.unknown_fields import serialize_canonical
from souverix.v1.policy_pb2 import PolicySpec


def is_merge_due(state_view: StateView, owner: str, policy: str) -> bool:
    """Returns whether this controller must write a policy's merge revision, or the approval that it inherits.

    The write waits for the rest of an incomplete backlog, which may bring further edits, approvals and pauses.
    """
    if not get_authority_table(state_view).is_master_of_record(committed_state(state_view).controller, owner):
        return False
    if not state_view.siblings(Key(owner, f"policies/{policy}", POLICY)):  # The decisions of a job have the same keys.
        return False
    history = read_policy_history(state_view, owner, policy)
    if not (_needs_merge_revision(state_view, history) or _inherits_approval(history)):
        return False
    return not find_holds(state_view, (Key(owner, history.subject, aspect) for aspect in (POLICY, POLICY_HISTORY)))


def write_merge(proposal: Proposal, owner: str, policy: str) -> None:
    """Writes a policy's merge revision or its inherited approval, if that is still due."""
    if not is_merge_due(proposal, owner, policy):
        return
    write = partial(proposal.write, principal=_get_principal(proposal))
    history = read_policy_history(proposal, owner, policy)
    if _needs_merge_revision(proposal, history):
        _draft_merge_revision(proposal, write, history, proposal.wall_ms)
    else:
        latest = history.revisions[0]
        key, log = _draft_approval(proposal, history, latest.rollout, _find_parents(history, latest), proposal.wall_ms)
        write(*key, log)


def draft_edit(
    state_view: StateView, write: Writer, history: PolicyHistory, spec: PolicySpec | None, *, author: str, now_ms: int
) -> str:
    """Like `draft_revision`, for an edit that may come before the merge revision. `state_view` must show `write`.

    An edit that keeps the merged content has no revision of its own, and supersedes the concurrent indexes. It
    therefore writes the same merge revision as the master-of-record.
    """
    if spec is not None and is_same_revision(spec, history.last_spec) and _needs_merge_revision(state_view, history):
        _draft_merge_revision(state_view, write, history, now_ms)
        history = read_policy_history(state_view, history.owner, history.policy)
    return draft_revision(state_view, write, history, spec, author=author, now_ms=now_ms)


def why_unmerged(state_view: StateView, history: PolicyHistory) -> str:
    """Returns why a policy's concurrent revisions have no merge revision, or an empty string if none is missing."""
    if not history.awaits_merge:
        return ""
    return _describe_violation(state_view, history) or (
        f"the master-of-record of {history.owner} has not written the {describe_merge(history)} yet"
    )


def _needs_merge_revision(state_view: StateView, history: PolicyHistory) -> bool:
    is_needed = history.awaits_merge or _is_latest_outdated(state_view, history)
    return is_needed and not _describe_violation(state_view, history)


def _is_latest_outdated(state_view: StateView, history: PolicyHistory) -> bool:
    """Returns whether a merge has given the policy other content than that of its latest revision."""
    latest, spec = history.latest, history.spec
    if latest is None or spec is None:
        return False
    # A merge revision can keep a strategy that the policy has lost. See `_build_merge_record`.
    content = extract_snapshot(latest.spec) if latest.is_merge and not spec.HasField("strategy") else latest.spec
    if not latest.is_deletion and is_same_revision(content, spec):
        return False
    key = Key(history.owner, history.subject, POLICY)
    if merge_fields(key, state_view.siblings(key), committed_state(state_view).rank):
        return True
    # A void or an unstamped write has ended the merge, and the value that remains may have no index of its own.
    indexes = state_view.siblings(Key(history.owner, history.subject, POLICY_HISTORY))
    newest = (history.find(name) for index in indexes for name in index.body().revisions[:1])
    return any(revision and revision.is_merge for revision in newest)


def _describe_violation(state_view: StateView, history: PolicyHistory) -> str:
    reasons = find_invalid_components(state_view, Key(history.owner, history.subject, POLICY), history.name)
    return next(iter(reasons.values()), "")


def _inherits_approval(history: PolicyHistory) -> bool:
    """Returns whether the latest revision is an unapproved merge revision whose parents have since been approved."""
    latest = history.latest
    if latest is None or not latest.is_merge or latest.is_approved:
        return False
    parents = _find_parents(history, latest)
    return len(parents) == len(latest.parents) and _are_reviewed(parents)


def _are_reviewed(parents: Sequence[Revision]) -> bool:
    """Returns whether the parents' approvals cover their merge. With a single parent, the content is new."""
    return len(parents) > 1 and all(parent.is_approved for parent in parents)


def _draft_merge_revision(state_view: StateView, write: Writer, history: PolicyHistory, now_ms: int) -> None:
    parents = history.heads
    record = _build_merge_record(state_view, history, now_ms)
    parent_ids = "".join(f"{parent_id}\0" for parent_id in sorted(parent.id for parent in parents))
    digest = hashlib.sha256(parent_ids.encode() + serialize_canonical(record.spec)).hexdigest()
    generation = 1 + max(parent.generation for parent in parents)
    rollout = RolloutId(history.owner, history.policy, f"{generation}-{digest[:8]}")
    write_record(state_view, write, history, rollout, record)
    if (record.needs_approval or record.approval_domain) and _are_reviewed(parents):
        key, log = _draft_approval(state_view, history, rollout, parents, now_ms)
        write(*key, log)
    write_index(write, history, history.spec, rollout.revision, history.index.authors)


def _build_merge_record(state_view: StateView, history: PolicyHistory, now_ms: int) -> RevisionRecord:
    parents = history.heads
    record = build_record(state_view, history, history.spec, author=_get_principal(state_view), now_ms=now_ms)
    # Release 0.1.0 and `PolicyHistory` discard an upstream revision that has lost, but nodes may already run this one.
    record.cause, record.is_from_upstream = describe_merge(history), False
    stopped = next((parent for parent in parents if parent.is_staged and parent.decisions.is_paused), None)
    if stopped and not record.spec.HasField("strategy"):
        # An unstaged revision cannot inherit a pause, and would deliver the stopped change to all nodes.
        record.spec.strategy.CopyFrom(stopped.spec.strategy)
    for parent in parents:
        record.needs_approval |= parent.record.needs_approval
        record.approval_domain = record.approval_domain or parent.record.approval_domain
    if _are_reviewed(parents):
        _keep_approved_releases(record, parents)
    return record


def _keep_approved_releases(record: RevisionRecord, parents: Sequence[Revision]) -> None:
    """Records the release that was approved for each version, so that a merge cannot approve a later artifact."""
    for name, component in record.spec.components.items():
        sources = [
            parent
            for parent in parents
            if parent.is_under_review
            and name in parent.spec.components
            and parent.spec.components[name].target_version == component.target_version
        ]
        approved_digests = [parent.record.release_digests.get(name) for parent in sources]
        if sources and record.release_digests.get(name) not in approved_digests:
            record.release_digests.pop(name, None)
            if digest := approved_digests[0]:
                record.release_digests[name] = digest


def _draft_approval(
    state_view: StateView, history: PolicyHistory, rollout: RolloutId, parents: Sequence[Revision], now_ms: int
) -> DecisionLogDraft:
    """Drafts an inherited approval. A merged strategy that nobody has approved still awaits approval afterwards."""
    strategies = [(parent.decisions.approval or parent.spec).strategy for parent in parents]
    strategy = history.last_spec.strategy if history.last_spec.strategy in strategies else strategies[0]
    return decisions.draft_approval(state_view, rollout, _get_principal(state_view), strategy, now_ms)


def _find_parents(history: PolicyHistory, revision: Revision) -> list[Revision]:
    return list(filter(None, map(history.find, revision.parents)))


def _get_principal(state_view: StateView) -> str:
    return f"controller:{committed_state(state_view).controller}"
