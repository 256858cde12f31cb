"""Tracks manual changes to the resources that `souverixctl apply` manages, and keeps `apply` from overwriting them.

Once `apply` has written a resource, every event of that resource carries a `Provenance`, which lists the values that
were changed by other clients. It resembles `managedFields` in Kubernetes. Because the list is part of the event, it
replicates, conflicts and moves together with the value that it describes, and the resource's etag covers it.
`federation.fields.provenance` derives the list for a value that is merged from concurrent events.

A value stops being a manual change when `apply` declares it, or when a user restores the value that was last applied.

A domain's controller settings are stored in its authority record. Only ChangeAuthority counts as a write to them. Every
other write to that record, such as a join or a transfer, carries the provenance forward (see `Proposal.write`).
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from controller.fleet.audit.changes import truncate_value
from controller.fleet.state_view import StateView, committed_state, exists, get_effective_time, timestamp
from federation.errors import ManualChangeProtected
from federation.events import aspects
from federation.events.aspects import EXISTENCE
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.events.invalid_values import MAX_SECONDS
from federation.events.merge import Rank, Siblings
from federation.fields.documents import is_object, iter_differences, to_document
from federation.fields.join import merge_fields
from federation.fields.provenance import (
    build_provenance,
    digest_value,
    get_root,
    iter_fields,
    read_fields,
    read_provenance,
    to_json_path,
    without_fields,
)
from federation.fields.values import conflicting_writes
from federation.writes.proposal import Proposal
from souverix.field_paths import changed_fields
from souverix.internal.v1.event_pb2 import Provenance
from souverix.manual_changes import (
    APPLY_CLIENTS,
    MANUAL_DELETION_KEY,
    TAKE_OVER_CLIENT,
    describe_changes,
    find_overwritten,
    paths_overlap,
)
from souverix.v1.apply_pb2 import ApplyStatus, ManualChange
from souverix.v1.domain_pb2 import ChangeAuthorityRequest

#: The aspects of the deletable resources that files can declare, by collection.
_ASPECTS_BY_COLLECTION: Final[dict[str, tuple[Aspect, ...]]] = {
    "domains": (aspects.DOMAIN_SPEC, aspects.AUTHORITY),
    "artifacts": (aspects.ARTIFACT,),
    "policies": (aspects.POLICY,),
    "nodes": (aspects.NODE_SPEC, aspects.DESIRED_STATE),
    "relationships": (aspects.RELATIONSHIP,),
    "bindings": (aspects.ROLE_BINDING,),
}

#: All aspects of a resource, by each aspect that holds one of its values.
_RESOURCE_ASPECTS: Final[dict[Aspect, tuple[Aspect, ...]]] = {
    aspects.SUPPLY_POLICY: (aspects.SUPPLY_POLICY,),
    aspects.ATTESTATION_POLICY: (aspects.ATTESTATION_POLICY,),
    **{aspect: (EXISTENCE, *values) for values in _ASPECTS_BY_COLLECTION.values() for aspect in values},
}

_MAX_REASON_CHARS: Final = 500


class Author(NamedTuple):
    """Who makes a write, and how."""

    principal: str
    #: The client's self-reported name, such as `APPLY_CLIENT`.
    client: str
    reason: str
    #: The API request. For `apply`, it specifies the fields that the files declare.
    request: Any

    @property
    def is_apply(self) -> bool:
        """Whether the client is `souverixctl apply`."""
        return self.client in APPLY_CLIENTS

    def get_stored_reason(self, aspect: Aspect) -> str:
        """Returns the reason for an event of `aspect`. Only declarations that can hide a managed value store one."""
        is_declaration = aspect in (aspects.POLICY_REVISION, aspects.DESIRED_STATE)
        return truncate_value(self.reason, _MAX_REASON_CHARS) if is_declaration else ""


def derive_provenance(proposal: Proposal, key: Key, body: Any, author: Author) -> Provenance | None:
    """Returns the provenance of the event that writes `body` to `key`, or None if the resource is not managed.

    Raises `ManualChangeProtected` if `apply` would overwrite a manual change or an open conflict.
    """
    if not (keys := _get_resource_keys(key)):
        return None
    if key.aspect == aspects.AUTHORITY and not isinstance(author.request, ChangeAuthorityRequest):
        return None
    if author.is_apply:
        return _derive_applied(proposal, key, body, author)
    siblings = (write for resource_key in keys for write in proposal.siblings(resource_key))
    if not any(write.event().HasField("provenance") for write in siblings):
        return None
    change = Provenance.Change(
        principal=author.principal, reason=truncate_value(author.reason, _MAX_REASON_CHARS), time_ms=proposal.wall_ms
    )
    if key.aspect == EXISTENCE:
        return Provenance(changes=[] if body.exists else [change])
    return _derive_manual(proposal, key, body, change)


def read_apply_status(state_view: StateView, key: Key) -> ApplyStatus | None:
    """Returns the status of the resource that `key` belongs to, or None if it is unmanaged and has no conflict."""
    values = [(resource_key, state_view.siblings(resource_key)) for resource_key in _get_resource_keys(key)]
    return build_apply_status(state_view, values)


def build_apply_status(state_view: StateView, values: Iterable[tuple[Key, Siblings]]) -> ApplyStatus | None:
    """Like `read_apply_status`, for a resource whose concurrent values have already been read."""
    status, rank = ApplyStatus(), committed_state(state_view).rank
    for resource_key, siblings in values:
        if resource_key.aspect != EXISTENCE and resource_key.aspect not in _RESOURCE_ASPECTS:
            continue
        if (provenance := read_provenance(resource_key, siblings, rank)) is not None:
            status.managed = True
            status.manual_changes.extend(map(_to_message, provenance.changes))
        for side in conflicting_writes(resource_key, siblings, rank):
            fields = _list_contested_fields(resource_key, siblings, rank)
            status.manual_changes.add(
                principal=side.principal,
                reason=_find_reason(side, siblings, fields),
                change_time=get_effective_time(state_view, resource_key, side),
                fields=fields,
                conflict=True,
            )
    return status if status.ByteSize() else None


def _list_contested_fields(key: Key, siblings: Siblings, rank: Rank) -> list[str]:
    """Returns the `ManualChange.fields` of a key's open conflict."""
    if key.aspect == EXISTENCE:
        return []
    merge = merge_fields(key, siblings, rank)
    if merge is None or merge.violation:  # Every write that is accepted closes such a conflict.
        return [get_root(key)]
    return sorted({to_json_path(key, path) for path in merge.paths})


def _find_reason(side: Write, siblings: Siblings, fields: Sequence[str]) -> str:
    """Returns the reason that was given for one side of a conflict in `fields`, or "" if none is recorded."""
    reasons = (
        change.reason
        for write in siblings
        if write.origin == side.origin
        for change in reversed(_read_changes(write))
        if change.principal == side.principal
        and (not fields or any(paths_overlap(field, path) for field in fields for path in change.applied_digests))
    )
    return next(reasons, "")


def describe_manual_deletion(state_view: StateView, domain: str, subject: str) -> dict[str, str]:
    """Returns the error metadata that describes who deleted a managed resource, or an empty dict."""
    changes = _find_deletions(state_view, Key(domain, subject, EXISTENCE))
    return {MANUAL_DELETION_KEY: describe_changes(changes)} if changes else {}


def _derive_applied(proposal: Proposal, key: Key, body: Any, author: Author) -> Provenance:
    """Checks a write by `apply`, and returns the manual changes that remain after it."""
    remaining: list[Provenance.Change] = []
    overwritten: list[ManualChange] = []
    status = read_apply_status(proposal, key) or ApplyStatus()
    if key.aspect == EXISTENCE:
        overwritten = _find_deletions(proposal, key) if body.exists else [*status.manual_changes]
    elif not _is_being_recreated(proposal, key):
        winner = proposal.winner(key)
        paths = changed_fields(read_fields(key, winner and winner.body()), read_fields(key, body))
        conflicts = [change for change in status.manual_changes if change.conflict]
        edits = [change for change in status.manual_changes if not change.conflict]
        overwritten = find_overwritten(edits, paths)
        overwritten += find_overwritten(conflicts, [*paths, *_list_decided_fields(proposal, key, body)])
        earlier, declared = _read_current_changes(proposal, key), _list_declared_paths(author.request)
        remaining = without_fields(
            earlier, {path for path in iter_fields(earlier) if any(paths_overlap(path, other) for other in declared)}
        )
    if overwritten and author.client != TAKE_OVER_CLIENT:
        raise ManualChangeProtected(
            describe_changes(overwritten),
            subject=key.subject,
            next_step="make the same change in the files, or pass --take-over to overwrite it",
        )
    return Provenance(changes=remaining)


def _list_decided_fields(proposal: Proposal, key: Key, body: Any) -> list[str]:
    """Returns the JSON paths within which writing `body` closes any conflict.

    A conflict between whole values is closed even by a write that changes nothing. So is any conflict if the write
    cannot be stamped.
    """
    merge = merge_fields(key, proposal.siblings(key), proposal.state.rank)
    if merge is None or merge.violation or not proposal.may_stamp(key.domain):
        return [get_root(key)]
    differences = iter_differences(to_document(merge.value.body()), to_document(body))
    return [to_json_path(key, path) for path, old, new in differences if not (is_object(old) and is_object(new))]


def _list_declared_paths(request: Any) -> list[str]:
    """Returns the JSON paths of the fields that a request by `apply` updates."""
    if isinstance(request, ChangeAuthorityRequest):
        return [f"controller.{field.name}" for field, _ in request.ListFields() if field.message_type]
    mask = getattr(request, "update_mask", None)
    return mask.ToJsonString().split(",") if mask else []


def _derive_manual(proposal: Proposal, key: Key, body: Any, change: Provenance.Change) -> Provenance:
    """Adds the values that a manual write changes to `change`, and combines it with the earlier changes."""
    existence, winner = key._replace(aspect=EXISTENCE), proposal.winner(key)
    earlier = _read_current_changes(proposal, key)
    if _is_being_recreated(proposal, key) and not _read_changes(proposal.state.winner(existence)):
        winner, earlier = None, ()  # `apply` pruned the resource, so none of its values are in the files.
    old, new = read_fields(key, winner and winner.body()), read_fields(key, body)
    paths = set(changed_fields(old, new))
    applied = {path: digest for record in earlier for path, digest in record.applied_digests.items()}
    changes = without_fields(earlier, paths)
    # A conflict resolution that keeps a losing manual change is attributed to that change's author.
    siblings = proposal.siblings(key)
    for sibling in siblings if winner and len(siblings) > 1 else ():
        fields, records = read_fields(key, sibling.body()), _read_changes(sibling)
        kept = {path for path in paths if fields.get(path) == new.get(path)}
        changes += without_fields(records, {*iter_fields(records)} - kept)
        paths.difference_update(iter_fields(changes))
    for path in paths:
        if applied.get(path) != digest_value(new.get(path)):
            change.applied_digests[path] = applied.get(path, digest_value(old.get(path)))
    return build_provenance(key, [*changes, change] if change.applied_digests else changes)


def _get_resource_keys(key: Key) -> list[Key]:
    """Returns all keys of the resource that `key` belongs to, or none if files cannot declare the resource."""
    aspect = key.aspect
    if aspect == EXISTENCE:
        aspect, *_ = _ASPECTS_BY_COLLECTION.get(key.subject.partition("/")[0], (aspect,))
    return [Key(key.domain, key.subject, resource_aspect) for resource_aspect in _RESOURCE_ASPECTS.get(aspect, ())]


def _find_deletions(state_view: StateView, key: Key) -> list[ManualChange]:
    status = read_apply_status(state_view, key) or ApplyStatus()
    return [change for change in status.manual_changes if not change.fields]


def _is_being_recreated(proposal: Proposal, key: Key) -> bool:
    """Returns whether the proposal writes a value of a resource that is deleted in the committed state."""
    state, (domain, subject, aspect) = proposal.state, key
    return (
        EXISTENCE in _RESOURCE_ASPECTS[aspect]
        and bool(state.siblings(Key(domain, subject, EXISTENCE)))
        and not exists(state, domain, subject)
    )


def _read_current_changes(proposal: Proposal, key: Key) -> Sequence[Provenance.Change]:
    provenance = read_provenance(key, proposal.siblings(key), proposal.state.rank)
    return () if provenance is None else provenance.changes


def _read_changes(write: Write | None) -> Sequence[Provenance.Change]:
    return write.event().provenance.changes if write else ()


def _to_message(change: Provenance.Change) -> ManualChange:
    return ManualChange(
        principal=change.principal,
        reason=change.reason,
        # Another controller wrote the time, and an invalid timestamp could not be printed.
        change_time=timestamp(min(change.time_ms, MAX_SECONDS * 1000)),
        fields=sorted(change.applied_digests),
    )
