"""Tracks manual changes to the resources that `souverixctl apply` manages, and keeps `apply` from overwriting them.

Once `apply` has written a resource, every event of that resource carries a `Provenance`, which lists the values that
were changed by other clients. It resembles `managedFields` in Kubernetes. Because the list is part of the event, it
replicates, conflicts and moves together with the value that it describes, and the resource's etag covers it.

A value stops being a manual change when `apply` declares it, or when a user restores the value that was last applied.

A domain's controller settings are stored in its authority record. Only ChangeAuthority counts as a write to them. Every
other write to that record, such as a join or a transfer, carries the provenance forward (see `Proposal.write`).
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from google.protobuf.json_format import MessageToDict

from controller.fleet.audit.changes import truncate_value
from controller.fleet.state_view import StateView, committed_state, exists, get_effective_time, timestamp
from federation.errors import ManualChangeProtected
from federation.events import aspects
from federation.events.aspects import EXISTENCE
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.events.invalid_values import MAX_SECONDS
from federation.events.merge import Siblings
from federation.fields.values import conflicting_writes
from federation.writes.proposal import Proposal
from souverix.field_paths import changed_fields, encode_fields
from souverix.internal.v1.event_pb2 import Provenance
from souverix.manual_changes import (
    APPLY_CLIENT,
    MANUAL_DELETION_KEY,
    OWNER_PATH,
    TAKE_OVER_CLIENT,
    describe_changes,
    find_overwritten,
    paths_overlap,
)
from souverix.v1.apply_pb2 import ApplyStatus, ManualChange
from souverix.v1.authority_pb2 import ControllerSettings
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

#: The JSON name of the resource field that an aspect stores, unless that is "spec".
_ROOTS: Final[dict[Aspect, str]] = {aspects.DESIRED_STATE: "desiredState", aspects.AUTHORITY: "controller"}

#: A larger provenance is summarized, so that it never makes a manual edit exceed the event size limit.
MAX_PROVENANCE_BYTES: Final = 16 * 1024
_SUMMARY_CHANGES: Final = 3
_MAX_REASON_CHARS: Final = 500


class Author(NamedTuple):
    """Who makes a write, and how."""

    principal: str
    #: The client's self-reported name, such as `APPLY_CLIENT`.
    client: str
    reason: str
    #: The API request. For `apply`, it specifies the fields that the files declare.
    request: Any


def derive_provenance(proposal: Proposal, key: Key, body: Any, author: Author) -> Provenance | None:
    """Returns the provenance of the event that writes `body` to `key`, or None if the resource is not managed.

    Raises `ManualChangeProtected` if `apply` would overwrite a manual change or an open conflict.
    """
    if not (keys := _get_resource_keys(key)):
        return None
    if key.aspect == aspects.AUTHORITY and not isinstance(author.request, ChangeAuthorityRequest):
        return None
    if author.client in (APPLY_CLIENT, TAKE_OVER_CLIENT):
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
        if any(write.event().HasField("provenance") for write in siblings):
            status.managed = True
            status.manual_changes.extend(map(_to_message, _read_changes(state_view.winner(resource_key))))
        for write in conflicting_writes(resource_key, siblings, rank):
            own_reasons = (change.reason for change in _read_changes(write)[-1:] if change.principal == write.principal)
            status.manual_changes.add(
                principal=write.principal,
                reason=next(own_reasons, ""),
                change_time=get_effective_time(state_view, resource_key, write),
                fields=[] if resource_key.aspect == EXISTENCE else [_get_root(resource_key)],
                conflict=True,
            )
    return status if status.ByteSize() else None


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
        paths = changed_fields(_read_fields(key, winner and winner.body()), _read_fields(key, body))
        # Even a write that changes nothing would close a conflict.
        conflict_paths = [_get_root(key)] if len(proposal.siblings(key)) > 1 else []
        overwritten = find_overwritten(status.manual_changes, [*paths, *conflict_paths])
        declared = _list_declared_paths(author.request)
        remaining = _without_fields(
            _read_changes(winner),
            {
                path
                for change in _read_changes(winner)
                for path in change.applied_digests
                if any(paths_overlap(path, other) for other in declared)
            },
        )
    if overwritten and author.client != TAKE_OVER_CLIENT:
        raise ManualChangeProtected(
            describe_changes(overwritten),
            subject=key.subject,
            next_step="make the same change in the files, or pass --take-over to overwrite it",
        )
    return Provenance(changes=remaining)


def _list_declared_paths(request: Any) -> list[str]:
    """Returns the JSON paths of the fields that a request by `apply` updates."""
    if isinstance(request, ChangeAuthorityRequest):
        return [f"controller.{field.name}" for field, _ in request.ListFields() if field.message_type]
    mask = getattr(request, "update_mask", None)
    return mask.ToJsonString().split(",") if mask else []


def _derive_manual(proposal: Proposal, key: Key, body: Any, change: Provenance.Change) -> Provenance:
    """Adds the values that a manual write changes to `change`, and combines it with the earlier changes."""
    existence, winner = key._replace(aspect=EXISTENCE), proposal.winner(key)
    if _is_being_recreated(proposal, key) and not _read_changes(proposal.state.winner(existence)):
        winner = None  # `apply` pruned the resource, so none of its values are in the files.
    old, new = _read_fields(key, winner and winner.body()), _read_fields(key, body)
    paths = set(changed_fields(old, new))
    earlier = _read_changes(winner)
    applied = {path: digest for record in earlier for path, digest in record.applied_digests.items()}
    changes = _without_fields(earlier, paths)
    # A conflict resolution that keeps a losing manual change is attributed to that change's author.
    for loser in proposal.siblings(key):
        if winner and loser.dot != winner.dot:
            fields = _read_fields(key, loser.body())
            unkept = {*_list_fields(_read_changes(loser))} - {
                path for path in paths if fields.get(path) == new.get(path)
            }
            changes += _without_fields(_read_changes(loser), unkept)
            paths.difference_update(_list_fields(changes))
    for path in paths:
        digest = applied.get(path, _digest(old.get(path)))
        if digest != _digest(new.get(path)):
            change.applied_digests[path] = digest
    provenance = Provenance(changes=[*changes, change] if change.applied_digests else changes)
    if provenance.ByteSize() > MAX_PROVENANCE_BYTES:
        del provenance.changes[:-_SUMMARY_CHANGES]
        for summary in provenance.changes:
            summary.applied_digests.clear()
            summary.applied_digests[_get_root(key)] = 0
    return provenance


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


def _get_root(key: Key) -> str:
    """Returns the JSON name of the resource field that a key stores."""
    return _ROOTS.get(key.aspect, "spec")


def _read_fields(key: Key, body: Any) -> dict[str, str]:
    if key.aspect == aspects.AUTHORITY and body is not None:
        body = ControllerSettings(autonomy=body.autonomy, sync=body.sync)
        body.sync.overrides_settings = False  # Output only.
    document = MessageToDict(body) if body is not None else {}
    fields = encode_fields(document, _get_root(key)) if document else {}
    fields.pop(OWNER_PATH, None)
    return fields


def _read_changes(write: Write | None) -> Sequence[Provenance.Change]:
    return write.event().provenance.changes if write else ()


def _list_fields(changes: Iterable[Provenance.Change]) -> Iterator[str]:
    return (path for change in changes for path in change.applied_digests)


def _without_fields(changes: Iterable[Provenance.Change], paths: set[str]) -> list[Provenance.Change]:
    """Returns copies of `changes` without the given paths, omitting changes that have no other paths."""
    remaining = []
    for change in changes:
        digests: Mapping[str, int] = change.applied_digests
        if kept := {path: digest for path, digest in digests.items() if path not in paths}:
            remaining.append(
                Provenance.Change(
                    principal=change.principal, reason=change.reason, time_ms=change.time_ms, applied_digests=kept
                )
            )
    return remaining


def _digest(value: str | None) -> int:
    return 0 if value is None else int.from_bytes(hashlib.sha256(value.encode()).digest()[:8])


def _to_message(change: Provenance.Change) -> ManualChange:
    return ManualChange(
        principal=change.principal,
        reason=change.reason,
        # Another controller wrote the time, and an invalid timestamp could not be printed.
        change_time=timestamp(min(change.time_ms, MAX_SECONDS * 1000)),
        fields=sorted(change.applied_digests),
    )
