"""Computes the effective desired state of a node: its own declaration, merged with the policies of all domains on the
path from the root to its domain.

Each field is decided separately, from the root down: version, configuration and constraints of the node itself, and
version and configuration of each of its other components. The nearer level overrides the one above, unless the one
above is `enforced`. The node's own declaration is the nearest level. Among the policies
of one domain an enforced policy wins, then the higher priority, then the later write. "Later" is decided as for
concurrent values, so that all controllers get the same result.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, NamedTuple

from controller.fleet.facts import Facts, exists, state_of
from controller.fleet.supply.admission_policy import AdmissionPolicy, main_component
from controller.fleet.twin.configuration_drift import configuration_hash, spell_path
from controller.fleet.twin.drift_waivers import COMPONENTS_FIELD, VERSION_FIELD
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, NODE_SPEC, POLICY
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2

#: What declares a part of the desired state: the node itself, or a policy.
Level = node_pb2.DesiredState | policy_pb2.PolicySpec

#: The names of the fields that are decided separately. Other components have the first two of them.
GOVERNED_FIELDS = ("target_version", "configuration", "constraints")


class GovernedField(NamedTuple):
    """A field that is decided separately."""

    #: One of `GOVERNED_FIELDS`.
    name: str
    #: One of the node's other components. Empty: the field is about the node itself.
    component: str = ""

    def __str__(self) -> str:
        """Returns its path, such as "target_version" or "components.agent.target_version"."""
        if not self.component:
            return self.name
        return spell_path((COMPONENTS_FIELD, self.component, self.name))

    def holder_in(self, level: Level) -> Any:
        """Returns the message in a level that has the field."""
        return level.components[self.component] if self.component else level


#: Declared versions that have no effect, by the resource that declares them, and the field.
HeldBack = Mapping[tuple[str, GovernedField], str]


class PolicyAt(NamedTuple):
    """A policy that applies to a node, with the domain in which it is declared."""

    domain: str
    policy: str
    spec: policy_pb2.PolicySpec
    #: Hash of the policy's configuration; empty if it has none.
    config_hash: str

    @property
    def name(self) -> str:
        """The resource name, "domains/{domain}/policies/{id}"."""
        return f"domains/{self.domain}/policies/{self.policy}"

    @property
    def key(self) -> Key[policy_pb2.PolicySpec]:
        """The key under which the policy is written."""
        return Key(self.domain, f"policies/{self.policy}", POLICY)


@dataclass(frozen=True, slots=True)
class EffectiveState:
    """The effective desired state of a node, and for the path of each governed field the resource that decided it."""

    desired: node_pb2.DesiredState
    decided_by: dict[str, str] = field(default_factory=dict)
    #: The policies that apply, from the root down.
    policies: tuple[PolicyAt, ...] = ()
    #: The versions that have no effect, because no verified artifact exists for them.
    held_back: HeldBack = field(default_factory=dict)


def policies_along(facts: Facts, domain: str) -> list[PolicyAt]:
    """Returns all policies on the path of a domain, from the root down."""
    policies = []
    for ancestor in state_of(facts).authority.path_of(domain) or (domain,):
        for subject, _, spec in policies_of(facts, ancestor):
            has_document = spec.HasField("configuration")
            digest = configuration_hash(spec.configuration) if has_document else ""
            policies.append(PolicyAt(ancestor, subject.partition("/")[2], spec, digest))
    return policies


def policies_of_node(
    facts: Facts, domain: str, subject: str, along: Iterable[PolicyAt] | None = None
) -> list[PolicyAt]:
    """Returns the policies that apply to a node, from the root down.

    If the node names a policy bundle, these are the nearest policy with that id and all enforced policies whose tags
    the node has. Otherwise they are all policies whose tags the node has. `along` is the result of `policies_along` for
    the node's domain, if the caller already has it.
    """
    spec = NODE_SPEC.read(facts, domain, subject)
    tags = set(spec.tags) if spec is not None else set()
    desired = DESIRED_STATE.read(facts, domain, subject)
    bundle = desired.policy if desired is not None else ""
    candidates = list(along) if along is not None else policies_along(facts, domain)
    if bundle:
        named = [policy for policy in candidates if policy.policy == bundle][-1:]
        return [
            policy
            for policy in candidates
            if policy in named or (policy.spec.enforced and tags >= set(policy.spec.tags))
        ]
    return [policy for policy in candidates if tags >= set(policy.spec.tags)]


def effective_state(
    facts: Facts,
    domain: str,
    subject: str,
    along: Iterable[PolicyAt] | None = None,
    supply_policy: AdmissionPolicy | None = None,
) -> EffectiveState:
    """Merges the policies of a node with its own declaration.

    A version that the admission policy does not admit has no effect: the level that declares it is skipped. `along` is
    as for `policies_of_node`. Callers that already have an admission policy pass it as `supply_policy`; without it,
    expired verdicts count until the artifact is verified again.
    """
    own: node_pb2.DesiredState = (
        DESIRED_STATE.read(facts, domain, subject) or node_pb2.DesiredState()
    )
    policies = policies_of_node(facts, domain, subject, along)
    held_back: dict[tuple[str, GovernedField], str] = {}
    supply_policy = supply_policy or AdmissionPolicy(facts, 0)
    if supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
        own_type = component_type_of(facts, domain, subject)
        levels: list[tuple[str, Level]] = [
            (subject, own),
            *((policy.name, policy.spec) for policy in policies),
        ]
        for source, level in levels:
            for declared, version in versions_in(level).items():
                if not supply_policy.admits(domain, version, declared.component or own_type):
                    held_back[source, declared] = version
    return _join(policies, own, subject, held_back)


def declared_state(facts: Facts, domain: str, subject: str) -> node_pb2.DesiredState:
    """Returns the desired state that a node has once the admission policy admits all its versions."""
    own = DESIRED_STATE.read(facts, domain, subject) or node_pb2.DesiredState()
    return _join(policies_of_node(facts, domain, subject), own, subject).desired


def policy_to_follow(effective: EffectiveState) -> PolicyAt | None:
    """Returns the policy that the node should follow: the one it names, otherwise the nearest that applies.

    Policies that hold only drift rules or value limits are skipped, because they are not sent to nodes.
    """
    bundle = effective.desired.policy
    candidates = [
        policy
        for policy in effective.policies
        if (policy.policy == bundle if bundle else not _has_only_rules(policy.spec))
    ]
    nearest = [policy for policy in candidates if policy.domain == candidates[-1].domain]
    return next(
        (policy for policy in nearest if policy.spec.enforced), nearest[-1] if nearest else None
    )


def effective_state_of_all(along: Iterable[PolicyAt]) -> EffectiveState:
    """Returns the desired state that the policies on a domain's path require of all its nodes, whatever their tags."""
    return _join([policy for policy in along if not policy.spec.tags], node_pb2.DesiredState(), "")


def component_type_of(facts: Facts, domain: str, subject: str) -> str:
    """Returns the component to which a node's version belongs, as `main_component` does."""
    return main_component(
        NODE_SPEC.read(facts, domain, subject),
        ACTUAL_STATE.read(facts, domain, subject),
    )


def _join(
    policies: Sequence[PolicyAt],
    own: node_pb2.DesiredState,
    subject: str,
    held_back: HeldBack = MappingProxyType({}),
) -> EffectiveState:
    desired = node_pb2.DesiredState()
    desired.CopyFrom(own)
    for source, governed_field in held_back:
        if source == subject:
            governed_field.holder_in(desired).ClearField(governed_field.name)
    decided_by = dict.fromkeys(map(str, declared_in(desired)), subject)
    enforced: set[GovernedField] = set()
    for policy in policies:
        for declared in declared_in(policy.spec):
            if declared in enforced or (policy.name, declared) in held_back:
                continue
            path = str(declared)
            if policy.spec.enforced:
                enforced.add(declared)
            elif subject and decided_by.get(path) == subject:
                continue
            _copy_field(desired, policy, declared)
            decided_by[path] = policy.name
    return EffectiveState(desired, decided_by, tuple(policies), held_back)


def policies_of(facts: Facts, domain: str) -> list[tuple[str, Write, policy_pb2.PolicySpec]]:
    """Returns the policies of one domain, each with its subject and its winning write, in the order in which they
    apply. The enforced policies come first; of these the first one wins. The others follow; of these the last one wins.
    """
    state = state_of(facts)
    ranked = []
    for subject in state.subjects_of(domain, "policies"):
        key = Key(domain, subject, POLICY)
        write = facts.winner(key)
        if write is not None and exists(facts, domain, subject):
            spec: policy_pb2.PolicySpec = write.body()
            term = state.authority.rank_term(domain, write)
            write_order = (term, state.effective_stamp(key, write), write.origin, write.sequence)
            ranked.append(((spec.priority, write_order), (subject, write, spec)))
    ranked.sort(key=lambda each: each[0])
    levels = [level for _, level in ranked]
    enforced = [level for level in reversed(levels) if level[2].enforced]
    return enforced + [level for level in levels if not level[2].enforced]


def precedence_reason(winner: PolicyAt, other: PolicyAt) -> str:
    """Returns why `winner` wins over `other`, where both policies apply to a node and set the same field."""
    if winner.spec.enforced and not (other.spec.enforced and winner.domain == other.domain):
        return "it is enforced"
    if winner.domain != other.domain:
        return "it is nearer"
    if winner.spec.priority != other.spec.priority:
        return f"its priority is higher, {winner.spec.priority} over {other.spec.priority}"
    return "it was written later, with the same priority"


def declared_in(level: Level) -> list[GovernedField]:
    """Returns the governed fields that a level sets."""
    fields = []
    if level.target_version:
        fields.append(_VERSION)
    if level.HasField("configuration"):
        fields.append(_CONFIGURATION)
    if level.HasField("constraints"):
        fields.append(_CONSTRAINTS)
    if level.components:  # Most levels have none, and this is called for every node.
        for component, spec in level.components.items():
            fields += [GovernedField(field.name, component) for field, _ in spec.ListFields()]
    return fields


def versions_in(level: Level) -> dict[GovernedField, str]:
    """Returns the versions that a level declares: of the node itself, and of other components."""
    return {
        declared: declared.holder_in(level).target_version
        for declared in declared_in(level)
        if declared.name == VERSION_FIELD
    }


def _has_only_rules(spec: policy_pb2.PolicySpec) -> bool:
    """Tells whether a policy has rules or limits, and declares nothing for the nodes."""
    has_rules = spec.HasField("drift_rules") or bool(spec.value_limits)
    return has_rules and not declared_in(spec)


_VERSION, _CONFIGURATION, _CONSTRAINTS = map(GovernedField, GOVERNED_FIELDS)


def _copy_field(desired: node_pb2.DesiredState, policy: PolicyAt, declared: GovernedField) -> None:
    """Sets a field of the desired state to the value that a policy declares."""
    target, source = declared.holder_in(desired), declared.holder_in(policy.spec)
    if declared.name == VERSION_FIELD:
        target.target_version = source.target_version
        return
    getattr(target, declared.name).CopyFrom(getattr(source, declared.name))
    if declared == _CONFIGURATION:
        desired.config_name = policy.spec.version
        desired.config_hash = policy.config_hash
