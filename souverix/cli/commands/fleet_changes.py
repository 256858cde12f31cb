"""Computes the changes needed to make the fleet match a set of resource files."""

import json
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import dropwhile, filterfalse
from typing import Any, NamedTuple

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
from souverix.cli.commands.domain_files import describe_controller, find_structural_change
from souverix.cli.commands.federation.domains import DOMAINS
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.commands.node_batches import is_absent_from_domain, prefetch_nodes
from souverix.cli.commands.trust.access import BINDINGS
from souverix.cli.confirmation import Subtree, any_of
from souverix.cli.documents import BadField, Location
from souverix.cli.errors import ManualChangeKept
from souverix.cli.listing import list_items
from souverix.cli.requests import apply_options
from souverix.cli.resources import Resource
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput, ClientError
from souverix.field_paths import changed_fields, encode_fields, quote_segment
from souverix.manual_changes import (
    MANUAL_DELETION_KEY,
    OWNER_LABEL,
    describe_changes,
    find_overwritten,
    is_field_conflict,
    paths_overlap,
)
from souverix.trust.secret_values import PREFIX
from souverix.v1 import access_pb2, apply_pb2, domain_pb2, options_pb2, policy_pb2, rollout_pb2

#: The roles that may change role bindings, ranked by how many.
_ADMIN_RANKS = {options_pb2.ROLE_DOMAIN_ADMIN: 1, options_pb2.ROLE_FLEET_ADMIN: 2}


@dataclass(frozen=True)
class ResourceChange:
    """A planned create, update or delete of one resource."""

    kind: Resource
    #: The current resource, or None if it does not exist.
    before: Any
    #: The desired resource, or None if it is to be deleted.
    after: Any
    #: The error that prevents this change from being applied, if any.
    blocker: ClientError | None = None
    #: The JSON paths of the fields that the file declares.
    declared_paths: Sequence[str] = ()
    #: Describes who deleted the resource manually, if it does not exist for that reason.
    manual_deletion: str = ""
    #: For a policy to prune, the specs of the revisions that nodes may still run, newest first.
    active_specs: Sequence[policy_pb2.PolicySpec] = ()
    #: For a domain, the children that its `child_limits` name and that later changes create.
    new_limited_children: frozenset[str] = frozenset()
    #: Where the resource is declared. None for a deletion.
    location: Location | None = None
    #: The policies whose rollouts a deletion waits for.
    prune_blockers: Sequence[str] = ()
    #: The dry run's error for a creation or update.
    refusal: ApiError | None = None
    #: Why this user cannot make the change through this controller now, according to the dry run.
    denial: str = ""
    #: For a policy, the effects on nodes, or why they are unknown.
    preview: policy_pb2.PreviewPolicyResponse | None = None
    preview_error: str = ""

    @property
    def error(self) -> ClientError | None:
        """Why the change is expected not to be applied, if it is."""
        return self.blocker or self.refusal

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

    @cached_property
    def values(self) -> dict[str, dict[str, Any]]:
        """Maps each changed field path, in sorted order, to its "before" and "after" values, unless they are unset."""
        by_keys: dict[tuple[str, ...], dict[str, Any]] = {}
        for side, resource in (("before", self.before), ("after", self.after)):
            if resource is not None:
                for keys, value in _iter_leaves(declared_fields(self.kind, resource)):
                    by_keys.setdefault(keys, {})[side] = value
        return {
            ".".join(map(quote_segment, keys)): sides
            for keys, sides in sorted(by_keys.items())
            if len(sides) == 1 or _are_different(*sides.values())
        }

    @property
    def apply_status(self) -> apply_pb2.ApplyStatus:
        """The manual changes and open conflicts of the current resource."""
        return self.before.apply_status if self.before else apply_pb2.ApplyStatus()

    @property
    def is_unchanged(self) -> bool:
        """Whether the resource already matches its file."""
        return self.action == "change" and not self.values

    @property
    def overwritten(self) -> str:
        """Describes the manual changes and open conflicts that the change overwrites. Empty if there are none."""
        return describe_changes(self.overwritten_changes) or self.manual_deletion

    @property
    def overwritten_changes(self) -> list[apply_pb2.ManualChange]:
        """The manual changes to the current resource, and the sides of its conflicts, that the change overwrites."""
        if not self.apply_status.manual_changes:
            return []
        paths = self.after and changed_fields(
            *(encode_fields(declared_fields(self.kind, side)) for side in (self.before, self.after))
        )
        return find_overwritten(self.apply_status.manual_changes, paths)

    @property
    def committed_paths(self) -> list[str]:
        """The declared fields that contain a manual change. Empty during a conflict that any write would close."""
        changes = list(filterfalse(is_field_conflict, self.apply_status.manual_changes))
        if any(change.conflict and change.fields for change in changes):
            return []
        return self._select_declared(path for change in changes for path in change.fields)

    @property
    def needs_recording(self) -> bool:
        """Whether an unchanged resource must be written, to record that the files now declare its values."""
        status = self.apply_status
        is_new = not status.managed and all(map(is_field_conflict, status.manual_changes))
        return not self.blocker and (is_new or bool(self.committed_paths))

    @cached_property
    def requests(self) -> list[Any]:
        """The requests that apply the change, in order. Their etags make them fail after a concurrent modification.

        They omit the limits for `new_limited_children`, which `child_limits_request` adds once those domains exist.
        """
        if self.new_limited_children:
            after = deepcopy(self.after)
            del after.spec.child_limits[:]
            after.spec.child_limits.extend(
                limit for limit in self.after.spec.child_limits if limit.domain not in self.new_limited_children
            )
            return replace(self, after=after, new_limited_children=frozenset()).requests
        if self.after is None:
            return [self.kind.request("Delete", name=self.before.name, etag=self.before.etag)]
        if self.before is None and self.kind not in SINGLETON_KINDS:
            return [self.kind.build_create_request(self.after)]
        if self.kind in POLICY_KINDS:
            policy = self.kind.message(name=self.name, etag=self.after.etag, spec=self.after.spec)
            return [self.kind.request("Update", policy=policy, update_mask={"paths": ["spec"]})]
        # The controller treats the fields that it receives as declared, and no longer as changed manually.
        paths = {*self._select_declared(self.values), *self.committed_paths}
        if not paths or get_owner(self.before) != get_owner(self.after):
            paths.add("spec.labels")
        requests: list[Any] = []
        # Controller settings go first. They need a role in the parent domain, and without it nothing should change.
        if settings := {name for name in ("autonomy", "sync") if f"controller.{name}" in paths}:
            request = domain_pb2.ChangeAuthorityRequest(domain=self.before.id, etag=self.before.authority.etag)
            for name in settings:
                getattr(request, name).CopyFrom(getattr(self.after.controller, name))
                paths.remove(f"controller.{name}")
            requests.append(request)
        return [*requests, self._build_update_request(paths)] if paths else requests

    @property
    def child_limits_request(self) -> domain_pb2.UpdateDomainRequest:
        """The request that sets all of a domain's limits. The controller rejects it after a manual change to them."""
        domain = domain_pb2.Domain(name=self.name, spec={"child_limits": self.after.spec.child_limits})
        return domain_pb2.UpdateDomainRequest(domain=domain, update_mask={"paths": ["spec.child_limits"]})

    def _build_update_request(self, paths: Iterable[str]) -> Any:
        request = self.kind.request("Update")
        request.update_mask.FromJsonString(",".join(sorted(paths)))
        # Send each top-level spec field in full, because the controller validates it before applying the mask.
        sent_fields = FieldMask(paths=[".".join(path.split(".")[:2]) for path in request.update_mask.paths])
        updated_resource = getattr(request, self.kind.field)
        sent_fields.MergeMessage(self.after, updated_resource)
        updated_resource.name, updated_resource.etag = self.before.name, self.before.etag
        return request

    def _select_declared(self, paths: Iterable[str]) -> list[str]:
        """Returns the declared fields that contain, or are part of, any of `paths`."""
        paths = list(paths)
        return [declared for declared in self.declared_paths if any(paths_overlap(declared, path) for path in paths)]


class Plan(NamedTuple):
    """What `apply` does, and what it leaves to users."""

    #: The changes that make the fleet match the files, in the order in which to apply them. Deletions are last.
    changes: Sequence[ResourceChange]
    #: The unchanged resources for which `needs_recording` is true.
    recordings: Sequence[ResourceChange]
    #: Describes the open conflicts of the declared resources, by display name.
    conflicts: Mapping[str, str]


class Step(NamedTuple):
    """Requests that are sent together, for one change."""

    change: ResourceChange
    #: Empty if the change is blocked.
    requests: Sequence[Any]
    #: Whether the step completes an earlier step of the same change.
    is_follow_up: bool = False


def list_steps(changes: Sequence[ResourceChange]) -> list[Step]:
    """Returns the steps of a plan's changes, in the order of both the dry run and the real writes."""
    steps = [Step(change, () if change.blocker else change.requests) for change in changes]
    steps += (
        Step(change, [change.child_limits_request], is_follow_up=True)
        for change in changes
        if change.new_limited_children and not change.blocker
    )
    return sorted(steps, key=lambda step: step.change.action == "delete")


def _iter_leaves(document: Any, keys: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yields the keys and value of each leaf in a nested document. Lists and empty objects are leaves."""
    if isinstance(document, dict) and document:
        for key, child in document.items():
            yield from _iter_leaves(child, (*keys, key))
    elif keys:
        yield keys, document


def _are_different(before: Any, after: Any) -> bool:
    # Compare as JSON, because `True == 1` in Python.
    return json.dumps(before, sort_keys=True) != json.dumps(after, sort_keys=True)


def plan_changes(
    session: Session, owner: str, declarations: Sequence[Declaration], *, prune: bool, take_over: bool
) -> Plan:
    """Compares the fleet with the declarations.

    Args:
        session: The CLI session.
        owner: The owner declared in the files, or empty if there is none.
        declarations: The declared resources, in dependency order.
        prune: Whether to delete the owner's resources that are no longer declared.
        take_over: Whether to allow changes to resources that have a different owner, or were changed manually.

    Raises:
        BadInput: If `prune` is set without an owner, or a resource name is malformed.
        ApiError: If the controller rejects a read.
    """
    if prune and not owner:
        raise BadInput(
            "--prune requires the files to declare an owner",
            "add a file with a line such as `owner: network-team`, and run `apply` once before pruning",
        )
    changes, recordings, conflicts, new_domains = [], [], {}, set[str]()
    nodes = prefetch_nodes(session, [declaration.resource for declaration in declarations if declaration.kind is NODES])
    with session.output.progress() as progress:
        for declaration in progress.track(declarations, description="comparing"):
            name = declaration.resource.name
            current_resource, manual_deletion = (
                (nodes[name], "") if name in nodes else _fetch_current(session, declaration, new_domains)
            )
            if declaration.kind is DOMAINS and current_resource is None:
                new_domains.add(name.removeprefix("domains/"))
            desired_resource = declaration.apply_to(current_resource)
            if declaration.kind not in SINGLETON_KINDS and (new_owner := owner or get_owner(current_resource)):
                desired_resource.spec.labels[OWNER_LABEL] = new_owner
            blocker = _find_blocker(declaration.location, current_resource, desired_resource, owner, take_over)
            loss = current_resource and declaration.kind.find_loss(current_resource, desired_resource)
            change = ResourceChange(
                declaration.kind,
                current_resource,
                desired_resource,
                loss or blocker,
                list(filter(None, declaration.field_mask.ToJsonString().split(","))),
                manual_deletion,
                location=declaration.location,
            )
            if sides := [side for side in change.apply_status.manual_changes if side.conflict]:
                conflicts[change.subject] = describe_changes(sides)
            if loss or not change.is_unchanged:
                changes.append(change)
            elif change.needs_recording:
                recordings.append(change)
    changes = _mark_new_limited_children(changes)
    if prune:
        changes += _plan_prunes(session, owner, declarations)
    changes = _postpone_own_bindings(session, changes)
    return Plan(changes if take_over else list(map(_protect_manual_changes, changes)), recordings, conflicts)


def _mark_new_limited_children(changes: Sequence[ResourceChange]) -> list[ResourceChange]:
    """Sets `new_limited_children`. A parent is written before its children, but can limit only existing ones."""
    new_children: dict[str, set[str]] = defaultdict(set)
    for change in changes:
        if change.kind is DOMAINS and change.before is None:
            new_children[f"domains/{change.after.spec.parent}"].add(change.name.removeprefix("domains/"))

    def mark(change: ResourceChange) -> ResourceChange:
        limited_children = frozenset(limit.domain for limit in change.after.spec.child_limits)
        return replace(change, new_limited_children=limited_children & new_children[change.name])

    return [mark(change) if change.kind is DOMAINS else change for change in changes]


def _postpone_own_bindings(session: Session, changes: Sequence[ResourceChange]) -> list[ResourceChange]:
    """Reorders changes so that the caller keeps its roles for as long as possible. Raises ApiError.

    An edit of one of the caller's role bindings follows the other writes, and a deletion follows the other deletions,
    unless the binding would disappear with its domain. The binding that grants the most comes last.
    """
    if not any(change.kind is BINDINGS and change.before for change in changes[:-1]):
        return list(changes)
    own_bindings = {grant.binding for grant in session.connection.call(access_pb2.WhoAmIRequest()).grants}
    pruned_names = {change.name for change in changes if change.action == "delete"}
    postponed = {
        change.name: change.before
        for change in changes
        if change.name in own_bindings and change.before and f"domains/{change.before.domain}" not in pruned_names
    }
    depths = fetch_domain_depths(session) if len(postponed) > 1 else {}

    def rank(change: ResourceChange) -> tuple[int, ...]:
        if (binding := postponed.get(change.name)) is None:
            return (change.action == "delete",)
        return change.action == "delete", -depths.get(binding.domain, 0), _ADMIN_RANKS.get(binding.spec.role, 0)

    return sorted(changes, key=rank)


def _protect_manual_changes(change: ResourceChange) -> ResourceChange:
    """Blocks a change that would overwrite a manual change or an open conflict."""
    if (change.kind, change.action) == (NODES, "delete"):
        return change  # The dry run decides, because --take-over would not help if the node is enrolled.
    if change.blocker or not (overwritten := change.overwritten):
        return change
    if any(manual_change.conflict for manual_change in change.overwritten_changes):
        remedy = "resolve the conflict (see `souverixctl get conflicts --open`)"
    elif change.action == "create":
        remedy = "remove the resource from the files"
    elif change.action == "delete":
        remedy = "declare the resource in the files, with the manual change"
    elif any(PREFIX in str(sides.get("before")) for sides in change.values.values()):
        # Encrypting the same secret again gives another ciphertext, and no client can compare the plaintexts.
        remedy = "make the same change in the files, copying encrypted secrets from `souverixctl export`"
    else:
        remedy = "make the same change in the files"
    return replace(change, blocker=ManualChangeKept(overwritten, f"{remedy}, or pass --take-over"))


def _plan_prunes(session: Session, owner: str, declarations: Sequence[Declaration]) -> list[ResourceChange]:
    """Returns the deletions of the owner's resources that are no longer declared. Raises ApiError."""
    changes = []
    names = {declaration.resource.name for declaration in declarations}
    contents = {
        "/".join(declaration.resource.name.split("/")[:2]): declaration
        for declaration in declarations
        if declaration.kind not in (DOMAINS, NODES)  # The controller refuses to delete a domain that has these.
    }
    owner_filter = f'labels."{OWNER_LABEL}" = {json.dumps(owner, ensure_ascii=False)}'
    for kind in reversed([candidate for candidate in KINDS.values() if candidate not in SINGLETON_KINDS]):
        # Domains are listed parents first, but must be deleted children first.
        prunes = [
            ResourceChange(kind, resource, None)
            for resource in reversed(list_resources(session, kind, filter=owner_filter))
            if get_owner(resource) == owner and resource.name not in names
        ]
        if kind is DOMAINS:
            prunes = [_protect_controller(_protect_contents(prune, contents)) for prune in prunes]
        elif kind is POLICIES:
            prunes = [replace(prune, active_specs=_fetch_active_specs(session, prune.before)) for prune in prunes]
            prunes.sort(key=partial(list_precedences, depths=fetch_domain_depths(session)))
        changes += prunes
    return changes


def _protect_contents(prune: ResourceChange, contents: Mapping[str, Declaration]) -> ResourceChange:
    """Blocks the deletion of a domain that would take a declared resource with it. `contents` is by domain name."""
    if (declaration := contents.get(prune.name)) is None:
        return prune
    resource = f"{declaration.kind.noun} {options.short_name(declaration.resource.name)}"
    blocker = BadInput(
        f"{declaration.location} still declares {resource}, which is in {prune.subject}",
        "declare the domain in the files again, or remove its resources too",
    )
    return replace(prune, blocker=blocker)


def _protect_controller(prune: ResourceChange) -> ResourceChange:
    """Blocks the deletion of a domain that has or awaits its own controller.

    The controller would reject it too, but only after the site's nodes, policies and role bindings had been pruned.
    """
    domain = prune.before
    if not (cause := describe_controller(domain)):
        return prune
    next_step = "declare the domain in the files again"
    if domain.parent:
        next_step += f", or close the site permanently with `souverixctl federation retire {domain.id}`"
    return replace(prune, blocker=BadInput(f"domain {domain.id} {cause}", next_step))


def _fetch_active_specs(session: Session, policy: policy_pb2.Policy) -> list[policy_pb2.PolicySpec]:
    """Returns the specs of the revisions that nodes may still run, newest first. Raises ApiError.

    Until a rollout completes, a node can be at any revision from the current one back to the last unstaged one.
    """
    if session.connection.call(rollout_pb2.GetRolloutRequest(name=policy.name)).rollout.complete:
        return [policy.spec]
    revisions = session.connection.fetch_all(policy_pb2.ListPolicyRevisionsRequest(name=policy.name)).revisions
    specs = []
    for revision in dropwhile(lambda revision: revision.id != policy.current_revision, revisions):
        if not revision.deleted:
            specs.append(revision.spec)
        # Another unstaged revision may have been superseded without ever being approved.
        is_approved = revision.approver or revision.id == policy.stable_revision
        if is_approved and not revision.spec.HasField("strategy"):
            break
    return specs or [policy.spec]


def fetch_domain_depths(session: Session, domain: str = "") -> dict[str, int]:
    """Returns the depth of a domain and its ancestors and descendants, or of all domains. Raises ApiError."""
    request = domain_pb2.ListDomainsRequest(domain=domain, include_subtree=True)
    domains = session.connection.fetch_all(request).domains
    return {domain_id: depth for listed in domains for depth, domain_id in enumerate(listed.path)}


def list_precedences(prune: ResourceChange, depths: Mapping[str, int]) -> list[tuple[bool, int, int, str]]:
    """Returns the precedences that a policy to prune can have on nodes, lowest first, given the domains' depths."""
    depth, policy_id = depths.get(prune.before.domain, 0), prune.before.id
    return sorted(
        {(spec.enforced, -depth if spec.enforced else depth, spec.priority, policy_id) for spec in prune.active_specs}
    )


def count_affected_nodes(session: Session, changes: Sequence[ResourceChange]) -> int | None:
    """Returns the number of distinct existing nodes that the changes can affect, or None if it is unknown."""
    unblocked_changes = [change for change in changes if not change.blocker]
    node_names = {change.before.name for change in unblocked_changes if change.kind is NODES and change.before}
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


def _fetch_current(session: Session, declaration: Declaration, new_domains: Container[str]) -> tuple[Any, str]:
    """Fetches the live version of a declared resource. Raises ApiError, or BadInput if the name is malformed.

    Returns the resource, or None if it does not exist, and the description of its manual deletion, if any.
    """
    request = declaration.kind.request("Get", name=declaration.resource.name)
    try:
        return getattr(session.connection.call(request), declaration.kind.field), ""
    except ApiError as error:
        if error.code is StatusCode.NOT_FOUND:
            return None, error.metadata.get(MANUAL_DELETION_KEY, "")
        if error.code is StatusCode.INVALID_ARGUMENT:
            raise BadInput(f"{declaration.location}: {error.message}", "correct the resource's name") from error
        if error.code is StatusCode.PERMISSION_DENIED and _is_absent(session, declaration, new_domains):
            return None, ""
        raise


def _is_absent(session: Session, declaration: Declaration, new_domains: Container[str]) -> bool:
    """Returns whether a resource that the caller may not read is missing from its declared domain. Raises ApiError.

    A user without a role in the controller's domain is not told whether a node or domain is unknown or elsewhere.
    """
    resource = declaration.resource
    if declaration.kind is NODES:
        return resource.domain in new_domains or is_absent_from_domain(session, resource)
    if declaration.kind is not DOMAINS:
        return resource.name.split("/")[1] in new_domains
    if (parent := resource.spec.parent) in new_domains:
        return True
    return bool(parent) and resource.name.removeprefix("domains/") not in fetch_domain_depths(session, parent)


def _find_blocker(
    location: Location, current_resource: Any, desired_resource: Any, owner: str, take_over: bool
) -> BadInput | None:
    """Returns an error if the resource has another owner, or the file changes a field that `apply` cannot change."""
    current_owner = get_owner(current_resource)
    if current_owner not in ("", owner) and not take_over:
        return BadInput(
            f"{location}: the resource is owned by {current_owner}",
            f"change it in the files owned by {current_owner}, or use --take-over",
        )
    error = current_resource and _find_unsupported_change(current_resource, desired_resource)
    return BadInput(f"{location.describe_field(error.path)}: {error.message}", error.next_step) if error else None


def _find_unsupported_change(current_resource: Any, desired_resource: Any) -> BadField | None:
    if isinstance(current_resource, domain_pb2.Domain):
        return find_structural_change(current_resource, desired_resource)
    if (domain := desired_resource.domain) != current_resource.domain:
        return BadField(
            "node.domain",
            f"the node is in domain {current_resource.domain}, but the file specifies {domain}",
            f"fix the file, or move the node: souverixctl set placement {current_resource.id} --domain {domain}",
        )
    return None


def list_resources(session: Session, kind: Resource, **fields: Any) -> Sequence[Any]:
    """Lists all resources of a kind, with their declarable fields and manual changes. Raises ApiError."""
    if kind in SINGLETON_KINDS:
        domains = list_resources(session, DOMAINS, **fields)
        names = (options.full_name(kind.names, domain.id) for domain in domains)
        policies = (kind.fetch(session, name)[1] for name in names)
        return [policy for policy in policies if policy.spec.ByteSize()]
    request = kind.request("List")
    mask = FieldMask(paths=["name", "id", "domain", "etag", "apply_status", *kind.writable, *kind.set_on_creation])
    apply_options(request, {"read_mask": mask, **fields})
    return list_items(session.connection.fetch_all(request))
