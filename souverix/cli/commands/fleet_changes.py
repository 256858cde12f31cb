"""Computes the changes that make the fleet match its files."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import options
from souverix.cli.commands.declarations import (
    KINDS,
    POLICY_KINDS,
    SINGLETONS,
    Declaration,
    declared_fields,
    get_owner,
)
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import OWNER_LABEL, POLICIES
from souverix.cli.confirmation import Subtree, any_of
from souverix.cli.listing import items_of
from souverix.cli.requests import fill
from souverix.cli.resources import Resource
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import BadInput, Refused
from souverix.v1 import aspect_names, policy_pb2


@dataclass(frozen=True)
class Change:
    """The creation, change or deletion of one resource."""

    kind: Resource
    #: The current resource, or None if it does not exist.
    before: Any
    #: The desired resource, or None if it is to be deleted.
    after: Any
    #: Why these files cannot make the change, or None if they can.
    blocker: BadInput | None = None

    @property
    def name(self) -> str:
        """The full name of the resource."""
        return str((self.after or self.before).name)

    @property
    def action(self) -> str:
        """One of "create", "change" and "delete"."""
        return "create" if self.before is None else "delete" if self.after is None else "change"

    @property
    def subject(self) -> str:
        """The resource as people call it, such as "policy region-a/base"."""
        return f"{self.kind.noun} {options.short_name(self.name)}"

    @property
    def values(self) -> dict[str, dict[str, Any]]:
        """The values before and after, by the paths of their fields. Those that do not exist are left out."""
        by_path: dict[str, dict[str, Any]] = {}
        for side, resource in (("before", self.before), ("after", self.after)):
            if resource is not None:
                for path, value in _leaf_values(declared_fields(self.kind, resource)):
                    by_path.setdefault(path, {})[side] = value
        return {p: v for p, v in by_path.items() if len(v) == 1 or _differ(*v.values())}

    @property
    def closes_conflict(self) -> bool:
        """Whether the change rewrites a value that has an open conflict."""
        if self.before is None:
            return False
        conflicted = set(getattr(self.before, "conflicted_aspects", ()))
        if self.after is None:
            return aspect_names.EXISTENCE in conflicted
        if self.kind is not NODES:
            return bool(conflicted - {aspect_names.EXISTENCE, aspect_names.AUTHORITY})
        aspects = {"spec": aspect_names.NODE_SPEC, "desiredState": aspect_names.DESIRED_STATE}
        return any(aspects.get(path.partition(".")[0]) in conflicted for path in self.values)

    @property
    def request(self) -> Any:
        """The request that makes the change. It fails if somebody else has changed the resource meanwhile."""
        if self.after is None:
            return self.kind.request("Delete", name=self.before.name, etag=self.before.etag)
        if self.before is None and self.kind not in SINGLETONS:
            return self.kind.creation(self.after)
        if self.kind in POLICY_KINDS:
            policy = self.kind.message(name=self.name, etag=self.after.etag, spec=self.after.spec)
            return self.kind.request("Update", policy=policy, update_mask={"paths": ["spec"]})
        request = self.kind.request("Update")
        # A field of the spec is sent as a whole: its etag proves that the rest of it is unchanged.
        names = {".".join(path.split(".")[:2]) for path in self.values}
        request.update_mask.FromJsonString(",".join(sorted(names)))
        changed = getattr(request, self.kind.field)
        request.update_mask.MergeMessage(self.after, changed)
        changed.name, changed.etag = self.before.name, self.before.etag
        return request


def _differ(before: Any, after: Any) -> bool:
    # In Python, True equals 1.
    return json.dumps(before, sort_keys=True) != json.dumps(after, sort_keys=True)


def _leaf_values(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict) and value:
        for name, each in value.items():
            yield from _leaf_values(each, f"{path}.{name}" if path else name)
    elif path:
        yield path, value


def plan(
    session: Session, owner: str, declared: Sequence[Declaration], *, prune: bool, take_over: bool
) -> list[Change]:
    """Returns what must be done so that the fleet is as declared, in order. Raises BadInput and Refused."""
    if prune and not owner:
        raise BadInput(
            "the files name no owner, so it is not known what --prune may delete",
            "add a file with a line such as `owner: network-team`, and apply it once",
        )
    changes = []
    with session.output.progress() as progress:
        for each in progress.track(declared, description="comparing"):
            before = _fetch_current(session, each)
            after = each.applied_to(before)
            if each.kind not in SINGLETONS and (new_owner := owner or get_owner(before)):
                after.spec.labels[OWNER_LABEL] = new_owner
            blocker = _blocker(each.where, before, after, owner, take_over)
            change = Change(each.kind, before, after, blocker)
            if before is None or change.values:
                changes.append(change)
    if not prune:
        return changes
    names = {each.resource.name for each in declared}
    owned = f'labels."{OWNER_LABEL}" = {json.dumps(owner, ensure_ascii=False)}'
    for kind in reversed([each for each in KINDS.values() if each not in SINGLETONS]):
        # Lists have domains after their parents, which must be deleted last.
        resources = list(reversed(list_declared(session, kind, filter=owned)))
        if kind is POLICIES:
            resources.sort(key=precedence_of)
        changes += [
            Change(kind, resource, None)
            for resource in resources
            if get_owner(resource) == owner and resource.name not in names
        ]
    return changes


def precedence_of(policy: policy_pb2.Policy) -> tuple[bool, int, str]:
    """Returns a key that sorts the policies of one domain from the lowest precedence to the highest."""
    return policy.spec.enforced, policy.spec.priority, policy.id


def count_nodes(session: Session, changes: Sequence[Change]) -> int | None:
    """Returns how many existing nodes the changes can change, each counted once, or None if that is unknown."""
    possible = [change for change in changes if not change.blocker]
    names = {each.before.name for each in possible if each.kind is NODES and each.before}
    filters = defaultdict(list)
    for change in possible:
        if changed := change.kind.changed_nodes(change.before, change.after):
            filters[changed.domain].append(changed.filter)
    created = {each.after.name for each in possible if each.before is None}
    subtrees = [
        Subtree(domain, any_of(each))
        for domain, each in filters.items()
        if f"domains/{domain}" not in created
    ]
    try:
        counts = {subtree: subtree.count(session) for subtree in subtrees}
        if None in counts.values():
            return None
        populated = [subtree for subtree in subtrees if counts[subtree]]
        if len(populated) == 1 and not names:
            return counts[populated[0]]
        return len(names.union(*(subtree.names(session) for subtree in populated)))
    except Refused:
        return None


def _fetch_current(session: Session, declared: Declaration) -> Any:
    """Returns the resource as it is, or None if it does not exist. Raises Refused."""
    request = declared.kind.request("Get", name=declared.resource.name)
    try:
        return getattr(session.connection.call(request), declared.kind.field)
    except Refused as refused:
        if refused.code is StatusCode.NOT_FOUND:
            return None
        raise


def _blocker(where: str, before: Any, after: Any, owner: str, take_over: bool) -> BadInput | None:
    """Returns why the files of this owner cannot make a change, or None if they can."""
    present_owner = get_owner(before)
    if present_owner not in ("", owner) and not take_over:
        return BadInput(
            f"{where}: it belongs to {present_owner}",
            f"change it in the files of {present_owner}, or use --take-over",
        )
    domain = getattr(after, "domain", "")
    if before is not None and domain != getattr(before, "domain", ""):
        return BadInput(
            f"{where}: it is in {before.domain}, not in {domain}",
            f"correct the file, or move it: souverixctl set placement {before.id} --domain {domain}",
        )
    return None


def list_declared(session: Session, kind: Resource, **fields: Any) -> Sequence[Any]:
    """Returns all resources of a kind, with their conflicts and the fields that files contain. Raises Refused."""
    if kind in SINGLETONS:
        domains = list_declared(session, KINDS["domain"], **fields)
        names = (options.full_name(kind.names, domain.id) for domain in domains)
        policies = (kind.fetch(session, name)[1] for name in names)
        return [each for each in policies if each.spec.ByteSize()]
    request = kind.request("List")
    mask = FieldMask(paths=["name", "id", "domain", "etag", *kind.writable])
    if "conflicted_aspects" in kind.message.DESCRIPTOR.fields_by_name:
        mask.paths.append("conflicted_aspects")
    fill(request, {"read_mask": mask, **fields})
    return items_of(session.connection.fetch_all(request))
