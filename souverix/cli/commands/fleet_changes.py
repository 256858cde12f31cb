"""Computes the changes needed to make the fleet match a set of resource files."""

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
    SINGLETON_KINDS,
    Declaration,
    declared_fields,
    get_owner,
)
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import OWNER_LABEL, POLICIES
from souverix.cli.confirmation import Subtree, any_of
from souverix.cli.listing import list_items
from souverix.cli.requests import apply_options
from souverix.cli.resources import Resource
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput
from souverix.v1 import aspect_names, policy_pb2


@dataclass(frozen=True)
class ResourceChange:
    """A planned create, update or delete of one resource."""

    kind: Resource
    #: The current resource, or None if it does not exist.
    before: Any
    #: The desired resource, or None if it is to be deleted.
    after: Any
    #: The error that prevents this change from being applied, if any.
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
        """The resource's display name, such as "policy region-a/base"."""
        return f"{self.kind.noun} {options.short_name(self.name)}"

    @property
    def values(self) -> dict[str, dict[str, Any]]:
        """Maps each changed field path to its "before" and "after" values. Unset values are omitted."""
        by_path: dict[str, dict[str, Any]] = {}
        for side, resource in (("before", self.before), ("after", self.after)):
            if resource is not None:
                for path, value in _leaf_values(declared_fields(self.kind, resource)):
                    by_path.setdefault(path, {})[side] = value
        return {
            field_path: sides
            for field_path, sides in by_path.items()
            if len(sides) == 1 or _are_different(*sides.values())
        }

    @property
    def closes_conflict(self) -> bool:
        """Whether the change overwrites a conflicted value, which implicitly resolves the conflict."""
        if self.before is None:
            return False
        conflicted_aspects = set(getattr(self.before, "conflicted_aspects", ()))
        if self.after is None:
            return aspect_names.EXISTENCE in conflicted_aspects
        if self.kind is not NODES:
            return bool(conflicted_aspects - {aspect_names.EXISTENCE, aspect_names.AUTHORITY})
        aspects = {"spec": aspect_names.NODE_SPEC, "desiredState": aspect_names.DESIRED_STATE}
        return any(
            aspects.get(path.partition(".")[0]) in conflicted_aspects for path in self.values
        )

    @property
    def request(self) -> Any:
        """The request that applies the change. It carries the etag, so it fails after a concurrent modification."""
        if self.after is None:
            return self.kind.request("Delete", name=self.before.name, etag=self.before.etag)
        if self.before is None and self.kind not in SINGLETON_KINDS:
            return self.kind.build_create_request(self.after)
        if self.kind in POLICY_KINDS:
            policy = self.kind.message(name=self.name, etag=self.after.etag, spec=self.after.spec)
            return self.kind.request("Update", policy=policy, update_mask={"paths": ["spec"]})
        request = self.kind.request("Update")
        # Send each changed top-level spec field in full. The etag guarantees that no other edit is overwritten.
        update_paths = {".".join(path.split(".")[:2]) for path in self.values}
        request.update_mask.FromJsonString(",".join(sorted(update_paths)))
        updated_resource = getattr(request, self.kind.field)
        request.update_mask.MergeMessage(self.after, updated_resource)
        updated_resource.name, updated_resource.etag = self.before.name, self.before.etag
        return request


def _are_different(before: Any, after: Any) -> bool:
    # Compare as JSON, because `True == 1` in Python.
    return json.dumps(before, sort_keys=True) != json.dumps(after, sort_keys=True)


def _leaf_values(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the dotted path and value of each leaf in a nested document."""
    if isinstance(value, dict) and value:
        for name, child in value.items():
            yield from _leaf_values(child, f"{path}.{name}" if path else name)
    elif path:
        yield path, value


def plan_changes(
    session: Session,
    owner: str,
    declarations: Sequence[Declaration],
    *,
    prune: bool,
    take_over: bool,
) -> list[ResourceChange]:
    """Returns the changes that make the fleet match the declarations, in the order in which to apply them.

    Args:
        session: The CLI session.
        owner: The owner declared in the files, or empty if there is none.
        declarations: The declared resources, in dependency order.
        prune: Whether to delete the owner's resources that are no longer declared.
        take_over: Whether to allow changes to resources that have a different owner.

    Raises:
        BadInput: If `prune` is set without an owner.
        ApiError: If the controller rejects a read.
    """
    if prune and not owner:
        raise BadInput(
            "--prune requires the files to declare an owner",
            "add a file with a line such as `owner: network-team`, and run `apply` once before pruning",
        )
    changes = []
    with session.output.progress() as progress:
        for declaration in progress.track(declarations, description="comparing"):
            current_resource = _fetch_current(session, declaration)
            desired_resource = declaration.apply_to(current_resource)
            if declaration.kind not in SINGLETON_KINDS and (
                new_owner := owner or get_owner(current_resource)
            ):
                desired_resource.spec.labels[OWNER_LABEL] = new_owner
            blocker = _find_blocker(
                declaration.location, current_resource, desired_resource, owner, take_over
            )
            change = ResourceChange(declaration.kind, current_resource, desired_resource, blocker)
            if current_resource is None or change.values:
                changes.append(change)
    if not prune:
        return changes
    names = {declaration.resource.name for declaration in declarations}
    owner_filter = f'labels."{OWNER_LABEL}" = {json.dumps(owner, ensure_ascii=False)}'
    for kind in reversed(
        [candidate for candidate in KINDS.values() if candidate not in SINGLETON_KINDS]
    ):
        # Domains are listed parents first, but must be deleted children first.
        resources = list(reversed(list_resources(session, kind, filter=owner_filter)))
        if kind is POLICIES:
            resources.sort(key=precedence_key)
        changes += [
            ResourceChange(kind, resource, None)
            for resource in resources
            if get_owner(resource) == owner and resource.name not in names
        ]
    return changes


def precedence_key(policy: policy_pb2.Policy) -> tuple[bool, int, str]:
    """Returns a key that sorts the policies of one domain from the lowest precedence to the highest."""
    return policy.spec.enforced, policy.spec.priority, policy.id


def count_affected_nodes(session: Session, changes: Sequence[ResourceChange]) -> int | None:
    """Returns the number of distinct existing nodes that the changes can affect, or None if it is unknown."""
    unblocked_changes = [change for change in changes if not change.blocker]
    node_names = {
        change.before.name for change in unblocked_changes if change.kind is NODES and change.before
    }
    filters = defaultdict(list)
    for change in unblocked_changes:
        if affected_nodes := change.kind.affected_nodes(change.before, change.after):
            filters[affected_nodes.domain].append(affected_nodes.filter)
    created_names = {change.after.name for change in unblocked_changes if change.before is None}
    subtrees = [
        Subtree(domain, any_of(node_filters))
        for domain, node_filters in filters.items()
        if f"domains/{domain}" not in created_names
    ]
    try:
        counts = {subtree: subtree.count(session) for subtree in subtrees}
        if None in counts.values():
            return None
        non_empty_subtrees = [subtree for subtree in subtrees if counts[subtree]]
        if len(non_empty_subtrees) == 1 and not node_names:
            return counts[non_empty_subtrees[0]]
        return len(node_names.union(*(subtree.names(session) for subtree in non_empty_subtrees)))
    except ApiError:
        return None


def _fetch_current(session: Session, declaration: Declaration) -> Any:
    """Fetches the live version of a declared resource, or returns None if it does not exist. Raises ApiError."""
    request = declaration.kind.request("Get", name=declaration.resource.name)
    try:
        return getattr(session.connection.call(request), declaration.kind.field)
    except ApiError as error:
        if error.code is StatusCode.NOT_FOUND:
            return None
        raise


def _find_blocker(
    location: str, current_resource: Any, desired_resource: Any, owner: str, take_over: bool
) -> BadInput | None:
    """Returns an error if the resource has a different owner or domain than the files declare, or None otherwise."""
    current_owner = get_owner(current_resource)
    if current_owner not in ("", owner) and not take_over:
        return BadInput(
            f"{location}: the resource is owned by {current_owner}",
            f"change it in the files owned by {current_owner}, or use --take-over",
        )
    domain = getattr(desired_resource, "domain", "")
    if current_resource is not None and domain != getattr(current_resource, "domain", ""):
        return BadInput(
            f"{location}: the node is in domain {current_resource.domain}, but the file specifies {domain}",
            f"fix the file, or move the node: souverixctl set placement {current_resource.id} --domain {domain}",
        )
    return None


def list_resources(session: Session, kind: Resource, **fields: Any) -> Sequence[Any]:
    """Lists all resources of a kind, with their declarable fields and conflicts. Raises ApiError."""
    if kind in SINGLETON_KINDS:
        domains = list_resources(session, KINDS["domain"], **fields)
        names = (options.full_name(kind.names, domain.id) for domain in domains)
        policies = (kind.fetch(session, name)[1] for name in names)
        return [policy for policy in policies if policy.spec.ByteSize()]
    request = kind.request("List")
    mask = FieldMask(paths=["name", "id", "domain", "etag", *kind.writable])
    if "conflicted_aspects" in kind.message.DESCRIPTOR.fields_by_name:
        mask.paths.append("conflicted_aspects")
    apply_options(request, {"read_mask": mask, **fields})
    return list_items(session.connection.fetch_all(request))
