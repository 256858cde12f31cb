"""Merges policies and a node's override into the node's effective state (docs/reference/policies.md).

The constraints and each component's version, configuration and updater are resolved independently. From lowest to
highest precedence, the sources are:

1. Policies, from the root down to the node's domain.
2. The node's override.
3. Enforced policies, from the node's domain up to the root.

Within a domain, the higher priority wins, and ties go to the name that sorts last.

Invariant: each field takes its value from the highest-precedence source that sets it, so neither a subdomain nor a node
can override an enforced value. By default, configurations are merged key by key as JSON merge patches (RFC 7386).

For example, a global policy sets version 1.0 and {channel: 1, power: 20}, a zone policy sets version 2.0, and the
node's override sets {power: 30}. The result is version 2.0 with {channel: 1, power: 30}. If the global policy is
enforced, the result is version 1.0 with {channel: 1, power: 20}. This precedence order is specific to Souverix.

Merging the current revisions gives the desired state. Merging the revisions that are pinned for a node gives its
assigned state (`controller.fleet.assignment`).
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import format_path
from controller.fleet.documents import Keys, leaf_paths, merge
from controller.fleet.drift_waivers import COMPONENTS_FIELD, CONFIGURATION_FIELD, UPDATER_FIELD, VERSION_FIELD
from controller.fleet.revisions.history import PolicyHistory, histories_on_path
from controller.fleet.revisions.revision import Revision
from controller.fleet.state_view import StateView, committed_state, exists
from federation.events.aspects import DESIRED_STATE, NODE_SPEC, POLICY
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.settings.applications import REMOVALS
from souverix.v1 import node_pb2, policy_pb2

#: A declaration of desired state: a node's override, or a policy.
StateDeclaration = node_pb2.DesiredState | policy_pb2.PolicySpec

#: The names of the independently resolved fields, in display order.
GOVERNED_FIELDS = ("target_version", "configuration", "constraints", "updater")


class GovernedField(NamedTuple):
    """A desired-state field that the merge resolves independently of other fields."""

    #: "constraints", or a field of `ComponentSpec`.
    name: str
    #: Empty for the constraints.
    component: str = ""

    def __str__(self) -> str:
        """Returns the field's path, such as "components.agent.target_version"."""
        if not self.component:
            return self.name
        return format_path((COMPONENTS_FIELD, self.component, self.name))

    def containing_message(self, declaration: StateDeclaration) -> Any:
        """Returns the message in `declaration` that contains the field. Adds the component if it is missing."""
        return declaration.components[self.component] if self.component else declaration


_CONSTRAINTS = GovernedField("constraints")


class PolicyAtRevision(NamedTuple):
    """One revision of a policy, with the domain that declares the policy."""

    domain: str
    policy: str
    spec: policy_pb2.PolicySpec
    #: The revision ID. Empty for a preview of an unsaved spec.
    revision: str = ""
    #: When the revision took effect, in milliseconds since the epoch.
    time_ms: int = 0

    @property
    def name(self) -> str:
        """The resource name, "domains/{domain}/policies/{id}"."""
        return f"domains/{self.domain}/policies/{self.policy}"

    @property
    def key(self) -> Key[policy_pb2.PolicySpec]:
        """The key under which the policy is written."""
        return Key(self.domain, f"policies/{self.policy}", POLICY)


class Contribution(NamedTuple):
    """The value that one source declares for one field."""

    #: Name of the node or policy.
    source: str
    level: StateDeclaration
    #: A version, an updater, a document or constraints.
    value: Any
    #: Whether `value` is a merge patch rather than a replacement for the lower-precedence document.
    is_patch: bool = False

    def get_key_paths(self) -> list[Keys]:
        """Returns the key paths that this contribution sets. The empty path stands for the whole field."""
        return list(leaf_paths(self.value)) if self.is_patch else [()]


@dataclass(frozen=True, slots=True)
class EffectiveState:
    """The result of a merge, with the source of each field."""

    desired: node_pb2.DesiredState
    #: The name of the highest-precedence source, by field path.
    decided_by: dict[str, str] = field(default_factory=dict)
    #: The policies that apply, from the root down.
    policies: tuple[PolicyAtRevision, ...] = ()
    #: The declared values of each field, from lowest to highest precedence.
    contributions: Mapping[GovernedField, Sequence[Contribution]] = field(default_factory=dict)


class NodeDeclaration(NamedTuple):
    """A node's own inputs to the merge."""

    domain: str
    subject: str
    tags: frozenset[str]
    override: node_pb2.DesiredState

    def matches(self, spec: policy_pb2.PolicySpec) -> bool:
        """Returns whether a policy selects the node, which requires the node to have all of the policy's tags."""
        return self.tags.issuperset(spec.tags)

    def select(self, candidates: Collection[PolicyAtRevision]) -> list[PolicyAtRevision]:
        """Returns the policies that select the node."""
        return [policy for policy in candidates if self.matches(policy.spec)]

    def merge(self, policies: Sequence[PolicyAtRevision]) -> EffectiveState:
        """Merges the result of `select` with the override."""
        return _merge(_order_sources(policies, (self.subject, self.override)), policies)


def read_node_declaration(state_view: StateView, domain: str, subject: str) -> NodeDeclaration:
    """Reads the tags and the override of a node ("nodes/{id}")."""
    spec = NODE_SPEC.read(state_view, domain, subject)
    override = DESIRED_STATE.read(state_view, domain, subject) or node_pb2.DesiredState()
    return NodeDeclaration(domain, subject, frozenset(spec.tags if spec else ()), override)


def get_policies_on_path(state_view: StateView, domain: str) -> list[PolicyAtRevision]:
    """Returns the current revisions of the policies of a domain and its ancestors, ordered by `sort_by_precedence`."""
    return get_policies_at_revisions((history, history.current) for history in histories_on_path(state_view, domain))


def get_policies_at_revisions(revisions: Iterable[tuple[PolicyHistory, Revision | None]]) -> list[PolicyAtRevision]:
    """Returns the policies at the given revisions, ordered by `sort_by_precedence`. Deleted policies are omitted."""
    return sort_by_precedence(
        PolicyAtRevision(
            history.owner, history.policy, history.get_effective_spec(revision), revision.id, revision.time_ms
        )
        for history, revision in revisions
        if revision is not None and not revision.is_deletion
    )


def sort_by_precedence(policies: Iterable[PolicyAtRevision]) -> list[PolicyAtRevision]:
    """Sorts policies within each domain. The input must list domains from the root down, and that order is preserved.

    A domain's enforced policies come first, highest precedence first. Its other policies follow, highest precedence
    last.
    """
    by_domain: dict[str, list[PolicyAtRevision]] = {}
    for policy in policies:
        by_domain.setdefault(policy.domain, []).append(policy)
    sorted_policies = []
    for group in by_domain.values():
        group.sort(key=lambda policy: (policy.spec.priority, policy.policy))
        sorted_policies += [*_enforced_policies(group), *_unenforced_policies(group)]
    return sorted_policies


def list_domain_policies(state_view: StateView, domain: str) -> list[tuple[str, Write, policy_pb2.PolicySpec]]:
    """Returns the subject, winning write and spec of each of a domain's policies, including unapproved changes."""
    writes = {
        subject.partition("/")[2]: write
        for subject in committed_state(state_view).iter_subjects(domain, "policies")
        if (write := state_view.winner(Key(domain, subject, POLICY))) and exists(state_view, domain, subject)
    }
    sorted_policies = sort_by_precedence(PolicyAtRevision(domain, name, write.body()) for name, write in writes.items())
    return [(policy.key.subject, writes[policy.policy], policy.spec) for policy in sorted_policies]


def select_node_policies(
    state_view: StateView, domain: str, subject: str, candidates: Collection[PolicyAtRevision] | None = None
) -> list[PolicyAtRevision]:
    """Returns the policies that apply to a node, from the root down.

    `candidates` defaults to `get_policies_on_path`.
    """
    candidates = get_policies_on_path(state_view, domain) if candidates is None else candidates
    return read_node_declaration(state_view, domain, subject).select(candidates)


def effective_state(
    state_view: StateView, domain: str, subject: str, candidates: Collection[PolicyAtRevision] | None = None
) -> EffectiveState:
    """Returns a node's desired state by merging its policies and its override.

    Args:
        state_view: The replicated state.
        domain: The node's domain.
        subject: The node's subject, "nodes/{id}".
        candidates: The policies to select from. Defaults to `get_policies_on_path`.
    """
    node = read_node_declaration(state_view, domain, subject)
    policies = node.select(get_policies_on_path(state_view, domain) if candidates is None else candidates)
    return node.merge(policies)


def merge_untagged_policies(policies: Iterable[PolicyAtRevision]) -> EffectiveState:
    """Merges the policies on a domain's path that apply to all nodes, regardless of their tags."""
    return merge_policies([policy for policy in policies if not policy.spec.tags])


def merge_policies(policies: Sequence[PolicyAtRevision]) -> EffectiveState:
    """Merges policies without a node override. `policies` must be ordered by `sort_by_precedence`."""
    return _merge(_order_sources(policies), policies)


def get_policy_to_follow(effective: EffectiveState) -> PolicyAtRevision | None:
    """Returns the policy that a node should report, which is the nearest policy that applies.

    Policies that contain only drift rules or value limits are skipped, because they are not sent to nodes.
    """
    candidates = [policy for policy in effective.policies if not _has_only_rules(policy.spec)]
    nearest_policies = [policy for policy in candidates if policy.domain == candidates[-1].domain]
    return next(
        (policy for policy in nearest_policies if policy.spec.enforced),
        nearest_policies[-1] if nearest_policies else None,
    )


def list_declared_fields(declaration: StateDeclaration) -> list[GovernedField]:
    """Returns the governed fields that a declaration sets."""
    fields = [_CONSTRAINTS] if declaration.HasField("constraints") else []
    for name in sorted(declaration.components):
        fields += [GovernedField(descriptor.name, name) for descriptor, _ in declaration.components[name].ListFields()]
    return fields


def get_declared_versions(declaration: StateDeclaration) -> dict[GovernedField, str]:
    """Returns the component versions that a declaration sets."""
    return {
        GovernedField(VERSION_FIELD, name): version
        for name in sorted(declaration.components)
        if (version := declaration.components[name].target_version)
    }


_Source = tuple[str, StateDeclaration]
_Contributions = dict[GovernedField, list[Contribution]]


def _order_sources(policies: Sequence[PolicyAtRevision], *override: _Source) -> list[_Source]:
    """Returns (resource name, declaration) pairs, from lowest to highest precedence."""
    return [
        *((policy.name, policy.spec) for policy in _unenforced_policies(policies)),
        *override,
        *((policy.name, policy.spec) for policy in _enforced_policies(policies)),
    ]


def _unenforced_policies(policies: Sequence[PolicyAtRevision]) -> list[PolicyAtRevision]:
    return [policy for policy in policies if not policy.spec.enforced]


def _enforced_policies(policies: Sequence[PolicyAtRevision]) -> list[PolicyAtRevision]:
    """Returns the enforced policies in reverse order."""
    return [policy for policy in reversed(policies) if policy.spec.enforced]


def _merge(sources: Sequence[_Source], policies: Sequence[PolicyAtRevision]) -> EffectiveState:
    """Merges `sources`, given from lowest to highest precedence."""
    contributions: _Contributions = {}
    for source, declaration in sources:
        is_merge_mode = declaration.configuration_mode != node_pb2.CONFIGURATION_MODE_REPLACE
        for governed_field in list_declared_fields(declaration):
            value = getattr(governed_field.containing_message(declaration), governed_field.name)
            is_patch = is_merge_mode and governed_field.name == CONFIGURATION_FIELD
            contribution = Contribution(source, declaration, value, is_patch)
            contributions.setdefault(governed_field, []).append(contribution)
    for governed_field in [governed for governed in contributions if governed.name == UPDATER_FIELD]:
        _resolve_removal(contributions, governed_field, policies)
    desired = node_pb2.DesiredState()
    for governed_field, values in contributions.items():
        if governed_field == _CONSTRAINTS:
            desired.constraints.CopyFrom(values[-1].value)
        elif governed_field.name == CONFIGURATION_FIELD:
            _merge_documents(governed_field.containing_message(desired).configuration, values)
        else:
            setattr(governed_field.containing_message(desired), governed_field.name, values[-1].value)
    decided_by = {str(governed_field): values[-1].source for governed_field, values in contributions.items()}
    return EffectiveState(desired, decided_by, tuple(policies), contributions)


def _resolve_removal(
    contributions: _Contributions, updater_field: GovernedField, policies: Sequence[PolicyAtRevision]
) -> None:
    """Drops the version and configuration of a component that is marked for removal.

    If a policy enforces the component's version or updater, removals declared by any other source are ignored.
    """
    software_fields = {updater_field, updater_field._replace(name=VERSION_FIELD)}
    if enforcing_policies := [
        policy.name
        for policy in _enforced_policies(policies)
        if software_fields & set(list_declared_fields(policy.spec))
    ]:
        contributions[updater_field] = [
            contribution
            for contribution in contributions[updater_field]
            if contribution.value not in REMOVALS or contribution.source == enforcing_policies[-1]
        ]
    if not contributions[updater_field]:
        del contributions[updater_field]
    elif contributions[updater_field][-1].value in REMOVALS:
        for name in (VERSION_FIELD, CONFIGURATION_FIELD):
            contributions.pop(updater_field._replace(name=name), None)


def _merge_documents(document: Struct, contributions: Sequence[Contribution]) -> None:
    document.SetInParent()
    for contribution in contributions:
        if contribution.is_patch:
            merge(document, contribution.value)
        else:
            document.CopyFrom(contribution.value)


def _has_only_rules(spec: policy_pb2.PolicySpec) -> bool:
    """Returns whether a policy contains only drift rules or value limits, and no desired state."""
    has_rules = spec.HasField("drift_rules") or bool(spec.value_limits)
    return has_rules and not list_declared_fields(spec)
