"""Compares a resource before and after a dry run. Values are formatted as in the audit log, which hides secrets."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.audit.changes import Change, changes_between, truncate_value
from controller.fleet.audit.entries import TRUNCATED, UNAUDITED_ASPECTS, add_changes
from controller.fleet.conflicts import format_fields
from controller.fleet.revisions.decisions import DecisionLog
from controller.fleet.revisions.history import PolicyHistory, read_policy_history, with_snapshot
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.jobs import Job, read_job
from controller.fleet.state_view import exists
from controller.fleet.supply.policy_evaluator import recorded_verdict
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.bundle.resources import KINDS, Resource
from federation.events.aspects import ARTIFACT, ARTIFACT_CONTENT, ARTIFACT_VERDICT, EXISTENCE
from federation.events.causality import has_seen
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.fields.documents import STAMPED_ASPECTS, Path
from federation.fields.join import FieldMerge, merge_fields
from federation.fields.values import conflicting_writes, find_merged_writes
from federation.state.deletions import find_lost_values
from federation.state.state import FederationState
from souverix.formatting import enum_name
from souverix.v1 import artifact_pb2, audit_pb2, controller_pb2, policy_pb2

#: Maximum number of authors of one resource.
MAX_AUTHORS: Final = 20

#: Size of one resource's diff, beyond which each field only gets a small allowance. See `add_changes`.
MAX_DIFF_CHARS: Final = 16 * 1024

#: The aspects that have no diff of their own.
_SKIPPED_ASPECTS: Final = UNAUDITED_ASPECTS | {EXISTENCE, ARTIFACT_VERDICT, ARTIFACT_CONTENT}

#: The fields of a new artifact that `BundleRelease` summarizes.
_SUMMARIZED_FIELDS: Final = tuple(
    f"{ARTIFACT}.{name}" for name in ("component", "version", "envelopes", "payload_signature", "platforms", "sbom")
)

_MACHINES: Final = ("controller:", "node:")


class ResourceDiff:
    """One resource in the states `before` and `after` an import, as seen from the importing `domain`."""

    def __init__(self, before: FederationState, after: FederationState, domain: str, resource: Resource) -> None:
        self._before, self._after, self._resource = before, after, resource
        self._reader = resource.get_reader(after.authority, domain)
        self._old_values = before.table.peek(*resource)
        self._new_values = after.table.peek(*resource)
        self._existed, self._exists = _is_present(before, resource), _is_present(after, resource)

    def describe(self, principals: Collection[str]) -> controller_pb2.BundleChange | None:
        """Returns the change, or None if it is only bookkeeping. `principals` wrote the resource's imported events."""
        kind = KINDS.get(self._resource.collection, controller_pb2.BUNDLE_CHANGE_KIND_OTHER)
        authors = {*principals, *self._iter_authors()} - {""}
        users = {author for author in authors if not author.startswith(_MACHINES)}
        conflicts, merges = list(self._iter_conflicts()), list(self._iter_merges())
        # The exporter chooses the principals, so they alone must not decide that a change is hidden.
        is_edited = users or conflicts or merges or self._has_new_editable_value()
        if kind == controller_pb2.BUNDLE_CHANGE_KIND_OTHER and not is_edited:
            return None
        fields = list(self._iter_fields())
        if self._existed == self._exists and not (fields or conflicts or merges):
            return None
        budgeted = audit_pb2.AuditRecord()
        add_changes(budgeted, fields, budget_chars=MAX_DIFF_CHARS)
        shown_fields = [field for field in budgeted.changes if field.old_value != TRUNCATED]
        return controller_pb2.BundleChange(
            kind=kind,
            name=truncate_value(self._resource.name),
            operation=self._operation,
            authors=map(truncate_value, sorted(users or authors)[:MAX_AUTHORS]),
            fields=shown_fields,
            omitted_field_count=len(fields) - len(shown_fields),
            conflicts=conflicts,
            merges=merges,
        )

    @property
    def _operation(self) -> controller_pb2.BundleOperation:
        if self._existed == self._exists:
            return controller_pb2.BUNDLE_OPERATION_UPDATE
        if self._exists:
            return controller_pb2.BUNDLE_OPERATION_CREATE
        return controller_pb2.BUNDLE_OPERATION_DELETE

    def _has_new_editable_value(self) -> bool:
        return any(
            aspect.options.HasField("write") and siblings != self._old_values.get(aspect)
            for aspect, siblings in self._new_values.items()
        )

    def _iter_authors(self) -> Iterator[str]:
        """Yields the authors of the values and revisions that take effect, even those from an earlier bundle."""
        for aspect, siblings in self._new_values.items():
            yield from (write.principal for write in siblings if not self._is_old(write, aspect))
        if self._resource.collection == "policies":
            old, new = (history.target for history in self._read_histories())
            if new is not None and new.id != id_or_empty(old):
                yield new.record.author
        elif self._resource.collection == "jobs":
            old_job, job = self._read_jobs()
            if old_job and job and old_job.is_withheld and not job.is_withheld:
                yield job.author

    def _read_jobs(self) -> Iterator[Job | None]:
        for state in (self._before, self._after):
            yield read_job(state, self._resource.name, self._reader)

    def _read_histories(self) -> Iterator[PolicyHistory]:
        for state in (self._before, self._after):
            yield read_policy_history(state, self._resource.domain, self._resource.id, self._reader)

    def _is_old(self, write: Write, aspect: Aspect) -> bool:
        return write in self._old_values.get(aspect, ())

    def _iter_fields(self) -> Iterator[Change]:
        declared_changes = list(self._diff_values())
        match self._resource.collection:
            case "policies":
                yield from declared_changes
                yield from self._diff_policy_rollout(declared_changes)
            case "jobs":
                yield from declared_changes
                yield from self._diff_job_rollout()
            case "artifacts" if not self._existed:
                yield from (change for change in declared_changes if not change[0].startswith(_SUMMARIZED_FIELDS))
            case "artifacts":
                yield from declared_changes
                yield from self._diff_verification()
            case _:
                yield from declared_changes

    def _diff_values(self) -> Iterator[Change]:
        """Yields the changes to the stored values. A deleted resource retains its values, which count as removed."""
        for aspect in sorted(self._new_values.keys() - _SKIPPED_ASPECTS):
            key = Key(*self._resource, aspect)
            old = self._before.winner(key) if self._existed else None
            new = self._after.winner(key) if self._exists else None
            if old != new:
                yield from changes_between(aspect, old and old.body(), new and new.body())
            # Every value of such a key is effective, and not only the winner.
            for write in self._new_values[aspect] if aspect.grow_only else ():
                if write != new and not self._is_old(write, aspect):
                    yield from changes_between(aspect, None, write.body())

    def _diff_policy_rollout(self, declared_changes: Collection[Change]) -> Iterator[Change]:
        """Yields the changes to what the domain runs, which differ from the edits if a revision is or was withheld."""
        before, after = self._read_histories()
        if not any(history.is_staged or history.awaits_approval for history in (before, after)):
            return
        old, new = before.target, after.target
        yield from _diff_text("rollout.revision", id_or_empty(old), id_or_empty(new))
        yield from _diff_stops(old.decisions if old else None, new.decisions if new else None)
        declared = set(declared_changes)
        for path, old_value, new_value in changes_between("", _get_content(old), _get_content(new)):
            if (f"policy{path}", old_value, new_value) not in declared:
                yield f"rollout{path}", old_value, new_value

    def _diff_job_rollout(self) -> Iterator[Change]:
        old, new = self._read_jobs()
        if new is None:
            return
        yield from _diff_stops(old.decisions if old else None, new.decisions)
        old_approver, new_approver = (
            job.decisions.approval.approver if job and job.decisions.approval else "" for job in (old, new)
        )
        yield from _diff_text("rollout.approver", old_approver, new_approver)
        old_retries = old.decisions.retries if old else 0
        yield from _diff_text("rollout.retries", str(old_retries), str(new.decisions.retries))
        was_withheld = old is not None and old.is_withheld
        if new.is_withheld and not was_withheld:
            yield "rollout.state", "", "withheld"
        elif was_withheld and not new.is_withheld:
            if new.has_expired(wall_clock_ms()):
                yield "rollout.state", "withheld", "expired"
                return
            yield "rollout.state", "withheld", "released"
            # The job itself was listed in an earlier review, which may be weeks ago.
            yield from changes_between("rollout.action", None, new.spec.action)
            yield from _diff_text("rollout.node_filter", "", new.spec.node_filter)

    def _diff_verification(self) -> Iterator[Change]:
        old, new = (
            enum_name(artifact_pb2.VerificationState.DESCRIPTOR, verdict.state) if verdict else ""
            for verdict in (read_verdict(state, self._resource) for state in (self._before, self._after))
        )
        yield from _diff_text("verification", old, new if self._exists else old)

    def _iter_conflicts(self) -> Iterator[controller_pb2.BundleConflict]:
        """Yields the conflicts between an imported write and a write that the controller already has."""
        for aspect in sorted(self._new_values.keys() - UNAUDITED_ASPECTS):
            key = Key(*self._resource, aspect)
            if merge := merge_fields(key, self._new_values[aspect], self._after.rank):
                yield from self._iter_field_conflicts(key, merge)
                continue
            writes = conflicting_writes(key, self._new_values[aspect], self._after.rank)
            local_writes = [write for write in writes if self._is_old(write, aspect)]
            if 0 < len(local_writes) < len(writes):
                yield _build_conflict(aspect, local_writes[0], writes[0])
        # A deletion wins over a concurrent edit until the master-of-record has recorded the conflict.
        lost_writes = find_lost_values(self._new_values)
        if lost_writes and not find_lost_values(self._old_values):
            deletion = self._new_values[EXISTENCE][0]
            for write in (deletion, *lost_writes):
                # A lost change can be a stamp in a later write.
                old_values = self._old_values.get(write.aspect, ())
                if any(old.dot == write.dot or has_seen(old.context, *write.dot) for old in old_values):
                    yield _build_conflict(EXISTENCE, write, deletion)
                    break

    def _iter_field_conflicts(self, key: Key, merge: FieldMerge) -> Iterator[controller_pb2.BundleConflict]:
        """Yields the fields that an imported and a local change contest, grouped by local author and outcome."""
        paths_by_outcome: defaultdict[tuple[str, bool], list[Path]] = defaultdict(list)
        for conflict in merge.conflicts:
            changes = [change for change in (conflict.winner, *conflict.overruled) if change]
            if local_change := self._find_local_side(key, changes):
                paths_by_outcome[local_change.principal, local_change is conflict.winner].append(conflict.path)
        for (author, local_wins), paths in paths_by_outcome.items():
            yield controller_pb2.BundleConflict(
                aspect=key.aspect,
                local_author=truncate_value(author),
                local_wins=local_wins,
                fields=format_fields(key.aspect, paths),
            )
        if merge.violation and (local_write := self._find_local_side(key, merge.sides)):
            yield controller_pb2.BundleConflict(
                aspect=key.aspect,
                local_author=truncate_value(local_write.principal),
                local_wins=True,
                fields=format_fields(key.aspect, merge.paths),
                violation=truncate_value(merge.violation.message),
            )

    def _iter_merges(self) -> Iterator[controller_pb2.BundleMerge]:
        """Yields the automatic merges of an imported write with a write that the controller already has."""
        for aspect in sorted(self._new_values.keys() & STAMPED_ASPECTS):
            key = Key(*self._resource, aspect)
            writes = find_merged_writes(key, self._new_values[aspect], self._after.rank)
            if local_write := self._find_local_side(key, writes):
                yield controller_pb2.BundleMerge(aspect=aspect, local_author=truncate_value(local_write.principal))

    def _find_local_side(self, key: Key, changes: Sequence[Write]) -> Write | None:
        """Returns the first of `changes` that the controller already has, unless the import brings none of them."""
        local_changes = [
            change
            for change in changes
            if any(
                sibling.dot == change.dot or has_seen(sibling.context, *change.dot)
                for sibling in self._old_values.get(key.aspect, ())
            )
        ]
        return local_changes[0] if 0 < len(local_changes) < len(changes) else None


def read_verdict(state: FederationState, artifact: Resource) -> artifact_pb2.ArtifactVerdict | None:
    """Returns the verdict on an artifact's current spec, or None if there is none."""
    spec = ARTIFACT.read(state, *artifact)
    return None if spec is None else recorded_verdict(state, *artifact, spec)


def _is_present(state: FederationState, resource: Resource) -> bool:
    """Returns whether a resource exists. Some kinds, such as commands, have no existence record."""
    values = state.table.peek(*resource)
    return exists(state, *resource) if EXISTENCE in values else bool(values)


def _get_content(revision: Revision | None) -> policy_pb2.PolicySpec | None:
    """Returns the fields of a revision that are rolled out, or None if it has none."""
    if revision is None or revision.is_deletion:
        return None
    return with_snapshot(policy_pb2.PolicySpec(), revision.spec)


def _diff_stops(old: DecisionLog | None, new: DecisionLog | None) -> Iterator[Change]:
    """Yields whether a rollout becomes paused or aborted. The reasons are omitted: they can concern other domains."""
    old_text, new_text = (
        "" if not (decisions and decisions.is_paused) else "aborted" if decisions.has_abort else "paused"
        for decisions in (old, new)
    )
    return _diff_text("rollout.stop", old_text, new_text)


def _diff_text(path: str, old: str, new: str) -> Iterator[Change]:
    if old != new:
        yield path, truncate_value(old), truncate_value(new)


def _build_conflict(aspect: Aspect, local: Write, winner: Write) -> controller_pb2.BundleConflict:
    return controller_pb2.BundleConflict(
        aspect=aspect, local_author=truncate_value(local.principal), local_wins=local == winner
    )
