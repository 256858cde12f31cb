"""Merges policies and a node's override into the node's effective state (docs/concepts/declarations.md).

The constraints, and each component's version, configuration and updater, are decided separately. From the weakest to
the strongest, the sources are:

1. Policies, from the root down to the node's domain.
2. The node's override.
3. Enforced policies, from the node's domain up to the root.

Within a domain, the higher priority wins, and then the name that sorts last.

Merging the current revisions gives the desired state. Merging the revisions that are pinned for a node gives its
assigned state (`controller.fleet.assignment`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import format_path
from controller.fleet.documents import Keys, leaves, merge
from controller.fleet.drift_waivers import (
    COMPONENTS_FIELD,
    CONFIGURATION_FIELD,
    UPDATER_FIELD,
    VERSION_FIELD,
)
from controller.fleet.facts import Facts, exists, state_of
from controller.fleet.revisions.history import PolicyHistory, Revision, histories_along
from controller.fleet.supply.admission_policy import AdmissionPolicy
from federation.events.aspects import DESIRED_STATE, NODE_SPEC, POLICY
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.settings.applications import REMOVALS
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2

#: A declaration of desired state: a node's override, or a policy.
Level = node_pb2.DesiredState | policy_pb2.PolicySpec

#: The names of the fields that are decided separately, in display order.
GOVERNED_FIELDS = ("target_version", "configuration", "constraints", "updater")


class GovernedField(NamedTuple):
    """A field that is decided separately."""

    #: "constraints", or a field of `ComponentSpec`.
    name: str
    #: Empty for the constraints.
    component: str = ""

    def __str__(self) -> str:
        """Returns the field's path, such as "components.agent.target_version"."""
        if not self.component:
            return self.name
        return format_path((COMPONENTS_FIELD, self.component, self.name))

    def holder_in(self, level: Level) -> Any:
        """Returns the message in `level` that contains the field. Adds the component if it is missing."""
        return level.components[self.component] if self.component else level


_CONSTRAINTS = GovernedField("constraints")

#: Declared versions that have no effect, by the declaring resource and the field.
HeldBack = Mapping[tuple[str, GovernedField], str]


class PolicyAt(NamedTuple):
    """One revision of a policy, with the domain that declares the policy."""

    domain: str
    policy: str
    spec: policy_pb2.PolicySpec
    #: Empty for a spec that is only previewed.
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
    level: Level
    #: A version, an updater, a document or constraints.
    value: Any
    #: Whether `value` is a patch for the document of the weaker sources.
    merges: bool = False

    def key_paths(self) -> list[Keys]:
        """Returns the document keys that this sets. The empty path stands for the whole field."""
        return list(leaves(self.value)) if self.merges else [()]


@dataclass(frozen=True, slots=True)
class EffectiveState:
    """The result of a merge, with the source of each field."""

    desired: node_pb2.DesiredState
    #: The name of the strongest source, by field path.
    decided_by: dict[str, str] = field(default_factory=dict)
    #: The policies that apply, from the root down.
    policies: tuple[PolicyAt, ...] = ()
    #: The versions that have no effect because they have no verified artifact.
    held_back: HeldBack = field(default_factory=dict)
    #: The declared values of each field, from the weakest to the strongest.
    contributions: Mapping[GovernedField, Sequence[Contribution]] = field(default_factory=dict)


class NodeDeclaration(NamedTuple):
    """A node's own inputs to the merge."""

    domain: str
    subject: str
    tags: frozenset[str]
    override: node_pb2.DesiredState

    def matches(self, spec: policy_pb2.PolicySpec) -> bool:
        """Returns whether a policy selects the node by its tags.

        A node that names a policy opts out of all other policies, except enforced ones.
        """
        return (spec.enforced or not self.override.policy) and self.tags.issuperset(spec.tags)

    def select(self, along: Collection[PolicyAt]) -> list[PolicyAt]:
        """Returns the policies that match the node, and the nearest policy with the ID that the node names."""
        named = [each for each in along if each.policy == self.override.policy][-1:]
        return [each for each in along if each in named or self.matches(each.spec)]

    def merge(
        self, policies: Sequence[PolicyAt], supply_policy: AdmissionPolicy | None
    ) -> EffectiveState:
        """Merges the result of `select` with the override, skipping versions that `supply_policy` does not admit."""
        sources = _sources(policies, (self.subject, self.override))
        held_back = {}
        enforce = artifact_pb2.ENFORCEMENT_MODE_ENFORCE
        if supply_policy is not None and supply_policy.mode(self.domain) == enforce:
            held_back = {
                (source, declared): version
                for source, level in sources
                for declared, version in versions_in(level).items()
                if not supply_policy.admits(self.domain, version, declared.component)
            }
        effective = _merge(sources, policies, held_back)
        effective.desired.policy = self.override.policy
        return effective


def node_declaration(facts: Facts, domain: str, subject: str) -> NodeDeclaration:
    """Reads the tags and the override of a node ("nodes/{id}")."""
    spec = NODE_SPEC.read(facts, domain, subject)
    override = DESIRED_STATE.read(facts, domain, subject) or node_pb2.DesiredState()
    return NodeDeclaration(domain, subject, frozenset(spec.tags if spec else ()), override)


def policies_along(facts: Facts, domain: str) -> list[PolicyAt]:
    """Returns the current revisions of all policies on a domain's path, ordered by `in_precedence`."""
    return policies_at((each, each.current) for each in histories_along(facts, domain))


def policies_at(revisions: Iterable[tuple[PolicyHistory, Revision | None]]) -> list[PolicyAt]:
    """Returns policies at the given revisions, ordered by `in_precedence`. Deletions are left out."""
    return in_precedence(
        PolicyAt(history.owner, history.policy, history.spec_of(each), each.id, each.time_ms)
        for history, each in revisions
        if each is not None and not each.is_deletion
    )


def in_precedence(policies: Iterable[PolicyAt]) -> list[PolicyAt]:
    """Sorts the policies of each domain. The domains, which must first appear from the root down, keep their order.

    A domain's enforced policies come first, starting with the strongest. The others follow, ending with the strongest.
    """
    by_domain: dict[str, list[PolicyAt]] = {}
    for policy in policies:
        by_domain.setdefault(policy.domain, []).append(policy)
    ordered = []
    for group in by_domain.values():
        group.sort(key=lambda each: (each.spec.priority, each.policy))
        ordered += [*_enforced(group), *_unenforced(group)]
    return ordered


def policies_of(facts: Facts, domain: str) -> list[tuple[str, Write, policy_pb2.PolicySpec]]:
    """Returns the subject, winning write and spec of a domain's policies as written, whether approved or not."""
    writes = {
        subject.partition("/")[2]: write
        for subject in state_of(facts).subjects_of(domain, "policies")
        if (write := facts.winner(Key(domain, subject, POLICY))) and exists(facts, domain, subject)
    }
    ordered = in_precedence(PolicyAt(domain, name, write.body()) for name, write in writes.items())
    return [(each.key.subject, writes[each.policy], each.spec) for each in ordered]


def policies_of_node(
    facts: Facts, domain: str, subject: str, along: Collection[PolicyAt] | None = None
) -> list[PolicyAt]:
    """Returns the policies that apply to a node, from the root down. `along` defaults to `policies_along`."""
    along = policies_along(facts, domain) if along is None else along
    return node_declaration(facts, domain, subject).select(along)


def named_policy(facts: Facts, domain: str, subject: str) -> str:
    """Returns the ID of the policy that a node names, or an empty string."""
    override = DESIRED_STATE.read(facts, domain, subject)
    return override.policy if override else ""


def effective_state(
    facts: Facts,
    domain: str,
    subject: str,
    along: Collection[PolicyAt] | None = None,
    supply_policy: AdmissionPolicy | None = None,
) -> EffectiveState:
    """Returns a node's desired state: the merge of its policies and its override.

    `along` defaults to `policies_along`. A version that `supply_policy` does not admit has no effect. By default, an
    expired verdict counts until the artifact is verified again.
    """
    node = node_declaration(facts, domain, subject)
    policies = node.select(policies_along(facts, domain) if along is None else along)
    return node.merge(policies, supply_policy or AdmissionPolicy(facts, 0))


def effective_state_of_all(along: Iterable[PolicyAt]) -> EffectiveState:
    """Merges the policies on a domain's path that apply to all nodes, regardless of their tags."""
    return effective_state_by([policy for policy in along if not policy.spec.tags])


def effective_state_by(policies: Sequence[PolicyAt]) -> EffectiveState:
    """Merges policies without an override. They must be ordered by `in_precedence`."""
    return _merge(_sources(policies), policies, {})


def policy_to_follow(effective: EffectiveState) -> PolicyAt | None:
    """Returns the policy that the node should report: the one it names, otherwise the nearest that applies.

    Policies that hold only drift rules or value limits are skipped, because they are not sent to nodes.
    """
    named = effective.desired.policy
    candidates = [
        policy
        for policy in effective.policies
        if (policy.policy == named if named else not _has_only_rules(policy.spec))
    ]
    nearest = [policy for policy in candidates if policy.domain == candidates[-1].domain]
    return next(
        (policy for policy in nearest if policy.spec.enforced), nearest[-1] if nearest else None
    )


def declared_in(level: Level) -> list[GovernedField]:
    """Returns the governed fields that a declaration sets."""
    fields = [_CONSTRAINTS] if level.HasField("constraints") else []
    for name in sorted(level.components):
        fields += [
            GovernedField(each.name, name) for each, _ in level.components[name].ListFields()
        ]
    return fields


def versions_in(level: Level) -> dict[GovernedField, str]:
    """Returns the component versions that a declaration sets."""
    return {
        GovernedField(VERSION_FIELD, name): version
        for name in sorted(level.components)
        if (version := level.components[name].target_version)
    }


_Source = tuple[str, Level]
_Contributions = dict[GovernedField, list[Contribution]]


def _sources(policies: Sequence[PolicyAt], *override: _Source) -> list[_Source]:
    """Returns the declarations with their names, from the weakest to the strongest."""
    return [
        *((each.name, each.spec) for each in _unenforced(policies)),
        *override,
        *((each.name, each.spec) for each in _enforced(policies)),
    ]


def _unenforced(policies: Sequence[PolicyAt]) -> list[PolicyAt]:
    return [policy for policy in policies if not policy.spec.enforced]


def _enforced(policies: Sequence[PolicyAt]) -> list[PolicyAt]:
    """Returns the enforced policies in reverse order."""
    return [policy for policy in reversed(policies) if policy.spec.enforced]


def _merge(
    sources: Sequence[_Source], policies: Sequence[PolicyAt], held_back: HeldBack
) -> EffectiveState:
    contributions: _Contributions = {}
    for source, level in sources:
        merges = level.configuration_mode != node_pb2.CONFIGURATION_MODE_REPLACE
        for declared in declared_in(level):
            if (source, declared) not in held_back:
                value = getattr(declared.holder_in(level), declared.name)
                is_patch = merges and declared.name == CONFIGURATION_FIELD
                contribution = Contribution(source, level, value, is_patch)
                contributions.setdefault(declared, []).append(contribution)
    for declared in [each for each in contributions if each.name == UPDATER_FIELD]:
        _resolve_removal(contributions, declared, policies)
    desired = node_pb2.DesiredState()
    for declared, values in contributions.items():
        if declared == _CONSTRAINTS:
            desired.constraints.CopyFrom(values[-1].value)
        elif declared.name == CONFIGURATION_FIELD:
            _merge_documents(declared.holder_in(desired).configuration, values)
        else:
            setattr(declared.holder_in(desired), declared.name, values[-1].value)
    decided_by = {str(declared): each[-1].source for declared, each in contributions.items()}
    return EffectiveState(desired, decided_by, tuple(policies), held_back, contributions)


def _resolve_removal(
    contributions: _Contributions, updater: GovernedField, policies: Sequence[PolicyAt]
) -> None:
    """Drops the other fields of a removed component. Only the enforcing policy can remove enforced software."""
    software = {updater, updater._replace(name=VERSION_FIELD)}
    if enforcing := [e.name for e in _enforced(policies) if software & set(declared_in(e.spec))]:
        contributions[updater] = [
            each
            for each in contributions[updater]
            if each.value not in REMOVALS or each.source == enforcing[-1]
        ]
    if not contributions[updater]:
        del contributions[updater]
    elif contributions[updater][-1].value in REMOVALS:
        for name in (VERSION_FIELD, CONFIGURATION_FIELD):
            contributions.pop(updater._replace(name=name), None)


def _merge_documents(document: Struct, contributions: Sequence[Contribution]) -> None:
    document.SetInParent()
    for each in contributions:
        if each.merges:
            merge(document, each.value)
        else:
            document.CopyFrom(each.value)


def _has_only_rules(spec: policy_pb2.PolicySpec) -> bool:
    has_rules = spec.HasField("drift_rules") or bool(spec.value_limits)
    return has_rules and not declared_in(spec)
