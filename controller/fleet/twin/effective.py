"""Computes the effective desired state of a node from the policies on its path, its own declaration, and the layers
of the rollouts that have reached it (decision 143).

Each field is decided separately: version, configuration and constraints of the node itself, and version and
configuration of each of its other components. A configuration merges by key, or replaces. From the weakest to the
strongest, the declarations are:

1. The policies from the root down. Among those of one domain, the higher priority wins, then the later write. "Later"
   is decided as for concurrent values, so that all controllers get the same result.
2. The node's own declaration.
3. The layers by rank. After each one comes again what 1 and 2 have written of its keys after seeing it.
4. The enforced policies, from the node's domain up.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.facts import Facts, exists, state_of
from controller.fleet.layers.attempts import Attempt, attempts_in, layers_of, owner_of, rank_of
from controller.fleet.layers.documents import Keys, is_within, leaves, merge, part_of
from controller.fleet.layers.ranks import POLICY_PATH, Ranks, ranks_of, written_after
from controller.fleet.layers.ranks import Level as Level
from controller.fleet.supply.admission_policy import AdmissionPolicy, main_component
from controller.fleet.twin.configuration_drift import configuration_hash, spell_path
from controller.fleet.twin.drift_waivers import (
    COMPONENTS_FIELD,
    CONFIGURATION_FIELD,
    UPDATER_FIELD,
    VERSION_FIELD,
)
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, NODE_SPEC, POLICY
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.settings.applications import PURGED, REMOVALS, REMOVED
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2

#: The names of the fields that are decided separately. Other components have an updater, and no constraints.
GOVERNED_FIELDS = ("target_version", "configuration", "constraints", "updater")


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
    #: Which rollouts its writers had seen.
    ranks: Ranks = ()

    @property
    def name(self) -> str:
        """The resource name, "domains/{domain}/policies/{id}"."""
        return f"domains/{self.domain}/policies/{self.policy}"

    @property
    def key(self) -> Key[policy_pb2.PolicySpec]:
        """The key under which the policy is written."""
        return Key(self.domain, f"policies/{self.policy}", POLICY)


class Step(NamedTuple):
    """What one declaration does to one field."""

    #: Name of the node, the policy or the rollout.
    source: str
    #: The declaration.
    level: Level
    #: A version, a document or constraints.
    value: Any
    #: True: `value` is a patch of the document so far.
    merges: bool = False
    #: The attempt whose layer brings it. None: no layer does.
    attempt: Attempt | None = None
    #: The attempt whose layer it was written after. None: it has its usual place.
    after: Attempt | None = None

    def keys(self) -> list[Keys]:
        """Returns what it sets: keys of a document, or the empty keys for the whole field."""
        return list(leaves(self.value)) if self.merges else [()]


@dataclass(frozen=True, slots=True)
class EffectiveState:
    """The effective desired state of a node, and for the path of each governed field the resource that decided it."""

    desired: node_pb2.DesiredState
    #: Of a merged configuration: the strongest resource.
    decided_by: dict[str, str] = field(default_factory=dict)
    #: The policies that apply, from the root down.
    policies: tuple[PolicyAt, ...] = ()
    #: The versions that have no effect, because no verified artifact exists for them.
    held_back: HeldBack = field(default_factory=dict)
    #: For each field, its declarations from the weakest to the strongest.
    steps: Mapping[GovernedField, Sequence[Step]] = field(default_factory=dict)
    #: The name that the node or a rollout gives the node's own configuration. Empty: none does.
    document_name: str = ""
    #: The attempt whose layer decides which policy the node names. None: its own declaration does.
    named_by: Attempt | None = None


def policies_along(facts: Facts, domain: str) -> list[PolicyAt]:
    """Returns all policies on the path of a domain, from the root down."""
    policies = []
    for ancestor in state_of(facts).authority.path_of(domain) or (domain,):
        for subject, _, spec in policies_of(facts, ancestor):
            ranks = ranks_of(facts, Key(ancestor, subject, POLICY), spec)
            policies.append(PolicyAt(ancestor, subject.partition("/")[2], spec, ranks))
    return policies


def policies_of_node(
    facts: Facts, domain: str, subject: str, along: Iterable[PolicyAt] | None = None
) -> list[PolicyAt]:
    """Returns the policies that apply to a node, from the root down.

    If the node names a policy bundle, these are the nearest policy with that id and all enforced policies whose tags
    the node has. Otherwise they are all policies whose tags the node has. `along` is the result of `policies_along` for
    the node's domain, if the caller already has it.
    """
    return _Declarations(facts, domain, subject, along).policies


def named_policy(facts: Facts, domain: str, subject: str) -> str:
    """Returns the id of the policy that a node or one of its layers names; empty if none does."""
    return _Declarations(facts, domain, subject, ()).bundle


def effective_state(
    facts: Facts,
    domain: str,
    subject: str,
    along: Iterable[PolicyAt] | None = None,
    supply_policy: AdmissionPolicy | None = None,
    attempts: Sequence[Attempt] | None = None,
    path: Sequence[str] | None = None,
) -> EffectiveState:
    """Merges the policies of a node with its own declaration and its layers.

    A version that the admission policy does not admit has no effect: the level that declares it is skipped. `along` is
    as for `policies_of_node`. Callers that already have an admission policy pass it as `supply_policy`; without it,
    expired verdicts count until the artifact is verified again. `attempts` stand in for the recorded ones, and
    `path` for the domains whose rollouts the node's writers see.
    """
    declarations = _Declarations(facts, domain, subject, along, attempts, path)
    supply_policy = supply_policy or AdmissionPolicy(facts, 0)
    if supply_policy.mode(domain) == artifact_pb2.ENFORCEMENT_MODE_ENFORCE:
        own_type = component_type_of(facts, domain, subject)
        for source, level in declarations.levels():
            for declared, version in versions_in(level).items():
                if not supply_policy.admits(domain, version, declared.component or own_type):
                    declarations.held_back[source, declared] = version
    return declarations.joined()


def declared_state(facts: Facts, domain: str, subject: str) -> node_pb2.DesiredState:
    """Returns the desired state that a node has once the admission policy admits all its versions."""
    return _Declarations(facts, domain, subject).joined().desired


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
    return effective_state_by([policy for policy in along if not policy.spec.tags])


def effective_state_by(policies: Sequence[PolicyAt]) -> EffectiveState:
    """Returns the desired state that some policies make alone. They are given from the root down."""
    steps: _Steps = {}
    for policy in (*_usual(policies), *_enforced(policies)):
        for declared, step in _steps_of(policy.name, policy.spec):
            steps.setdefault(declared, []).append(step)
    return _applied(node_pb2.DesiredState(), steps, policies, {})


def component_type_of(facts: Facts, domain: str, subject: str) -> str:
    """Returns the component to which a node's version belongs, as `main_component` does."""
    return main_component(
        NODE_SPEC.read(facts, domain, subject),
        ACTUAL_STATE.read(facts, domain, subject),
    )


_Steps = dict[GovernedField, list[Step]]


class _Declarations:
    """All that is declared for one node."""

    def __init__(
        self,
        facts: Facts,
        domain: str,
        subject: str,
        along: Iterable[PolicyAt] | None = None,
        attempts: Sequence[Attempt] | None = None,
        path: Sequence[str] | None = None,
    ) -> None:
        self._path = path
        self._facts, self._domain, self._subject = facts, domain, subject
        key = Key(domain, subject, DESIRED_STATE)
        self._own = key.read(facts) or node_pb2.DesiredState()
        if attempts is None:
            attempts = attempts_in(facts, domain, subject).attempts
        self._layers = layers_of(attempts) if attempts else []
        self._ranks = ranks_of(facts, key, self._own) if self._layers else ()
        #: The id of the policy that the node follows by name, and the attempt that has named it.
        self.bundle = self._own.policy
        self._named_by: Attempt | None = None
        for attempt in self._layers:
            layer = attempt.layer
            if (layer.state.policy or layer.clears_policy) and not self._later(
                self._ranks, POLICY_PATH, attempt
            ):
                self.bundle, self._named_by = layer.state.policy, attempt
        spec = NODE_SPEC.read(facts, domain, subject)
        tags = set(spec.tags) if spec is not None else set()
        candidates = list(along) if along is not None else policies_along(facts, domain)
        self._named = [each for each in candidates if each.policy == self.bundle][-1:]
        self.policies = [
            policy
            for policy in candidates
            if policy in self._named
            or ((policy.spec.enforced or not self.bundle) and tags >= set(policy.spec.tags))
        ]
        self.held_back: dict[tuple[str, GovernedField], str] = {}

    def levels(self) -> Iterator[tuple[str, Level]]:
        """Yields each declaration with the name of its resource."""
        yield self._subject, self._own
        yield from ((policy.name, policy.spec) for policy in self.policies)
        yield from ((attempt.rollout, attempt.layer.state) for attempt in self._layers)

    def joined(self) -> EffectiveState:
        """Returns what follows from them."""
        usual: list[tuple[str, Level, Ranks]]
        usual = [(each.name, each.spec, each.ranks) for each in _usual(self.policies)]
        usual.append((self._subject, self._own, self._ranks))
        base = [(*each, ranks) for name, level, ranks in usual for each in self._steps(name, level)]
        enforced = [s for p in _enforced(self.policies) for s in self._steps(p.name, p.spec)]
        own_type = ""
        if self._layers and any(level.components for _, level in self.levels()):
            # A layer may name the node's own component where the others do not, or the reverse. For an agent, what is
            # declared under that name replaces the node's fields.
            own_type = component_type_of(self._facts, self._domain, self._subject)
            if own_type and own_type in [each[0].component for each in base] + [
                e[0].component for e in enforced
            ]:
                base = [each for each in base if each[0] not in (_VERSION, _CONFIGURATION)]
                enforced = [each for each in enforced if each[0] not in (_VERSION, _CONFIGURATION)]
        laid = (each for attempt in self._layers for each in self._laid(attempt, base, own_type))
        steps: _Steps = {}
        for declared, step in (*(each[:2] for each in base), *laid, *enforced):
            steps.setdefault(_unnamed(declared, own_type), []).append(step)
        desired = node_pb2.DesiredState(policy=self.bundle, config_name=self._own.config_name)
        return _applied(desired, steps, self.policies, self.held_back, self._named_by)

    def _steps(
        self, source: str, level: Level, attempt: Attempt | None = None
    ) -> list[tuple[GovernedField, Step]]:
        steps, held_back = _steps_of(source, level, attempt), self.held_back
        return [e for e in steps if (source, e[0]) not in held_back] if held_back else steps

    def _laid(
        self, attempt: Attempt, base: Sequence[tuple[GovernedField, Step, Ranks]], own_type: str
    ) -> Iterator[tuple[GovernedField, Step]]:
        """Yields the steps of a layer, and after each one what was written of its keys after seeing it."""
        steps = self._steps(attempt.rollout, attempt.layer.state, attempt)
        if attempt is self._named_by and not attempt.layer.restores:
            # A rollout of a policy brings its content, and leaves the node's other values.
            steps[:0] = [
                (declared, step._replace(merges=declared.name == CONFIGURATION_FIELD))
                for policy in self._named
                for declared, step in self._steps(policy.name, policy.spec, attempt)
                if declared != _CONSTRAINTS
            ]
        for declared, step in steps:
            yield declared, step
            for place, (other, earlier, ranks) in enumerate(base, 1):
                if not ranks or _unnamed(other, own_type) != _unnamed(declared, own_type):
                    continue
                later = self._later(ranks, (other.component, other.name), attempt)
                # What a stronger policy hides has no effect without the layer, so it has none with it.
                hiding = [s for f, s, _ in base[place:] if f == other and s.source != self._subject]
                if not later or not all(each.merges for each in hiding):
                    continue
                if declared.name != CONFIGURATION_FIELD:
                    yield other, earlier._replace(after=attempt)
                elif patch := part_of(earlier.value, _shared(later, step.keys())):
                    hidden = [keys for each in hiding for keys in each.keys()]  # noqa: SIM118
                    shown = [keys for keys in leaves(patch) if not any(_shared([keys], hidden))]
                    if patch := part_of(patch, shown):
                        yield other, earlier._replace(value=patch, merges=True, after=attempt)

    def _later(self, ranks: Ranks, path: Keys, attempt: Attempt) -> list[Keys]:
        if not ranks:
            return []
        owner, tree = owner_of(attempt.rollout), state_of(self._facts).authority
        is_near = tree.is_within(self._domain, owner) if self._path is None else owner in self._path
        return written_after(ranks, path, rank_of(attempt), by_time=not is_near)


def _usual(policies: Sequence[PolicyAt]) -> list[PolicyAt]:
    return [policy for policy in policies if not policy.spec.enforced]


def _enforced(policies: Sequence[PolicyAt]) -> list[PolicyAt]:
    """Returns the enforced policies, the strongest last."""
    return [policy for policy in reversed(policies) if policy.spec.enforced]


def _steps_of(
    source: str, level: Level, attempt: Attempt | None = None
) -> list[tuple[GovernedField, Step]]:
    merges, steps = level.configuration_mode == node_pb2.CONFIGURATION_MODE_MERGE, []
    for declared in declared_in(level):
        value = getattr(declared.holder_in(level), declared.name)
        if attempt and attempt.has_succeeded and (declared.name, value) == (UPDATER_FIELD, PURGED):
            value = REMOVED  # It has purged. Any data is now that of a later installation.
        is_patch = merges and declared.name == CONFIGURATION_FIELD
        steps.append((declared, Step(source, level, value, is_patch, attempt)))
    return steps


def _unnamed(declared: GovernedField, own_type: str) -> GovernedField:
    is_own = own_type and declared.component == own_type and declared.name != UPDATER_FIELD
    return GovernedField(declared.name) if is_own else declared


def _shared(ones: Sequence[Keys], others: Sequence[Keys]) -> Iterator[Keys]:
    """Yields the parts of a document that are within both."""
    for one in ones:
        for other in others:
            if is_within(one, other) or is_within(other, one):
                yield max(one, other, key=len)


def _applied(
    desired: node_pb2.DesiredState,
    steps: _Steps,
    policies: Sequence[PolicyAt],
    held_back: HeldBack,
    named_by: Attempt | None = None,
) -> EffectiveState:
    """Carries out the steps of all fields."""
    document_name = ""
    for declared in [each for each in steps if each.name == UPDATER_FIELD]:
        _decide_removal(steps, declared, policies)
    for declared, field_steps in steps.items():
        holder, last = declared.holder_in(desired), field_steps[-1]
        if isinstance(last.value, str):
            setattr(holder, declared.name, last.value)
        elif declared == _CONSTRAINTS:
            desired.constraints.CopyFrom(last.value)
        else:
            first = max((n for n, step in enumerate(field_steps) if not step.merges), default=0)
            _fill(holder.configuration, field_steps[first:])
            if declared == _CONFIGURATION:
                levels = [step.level for step in field_steps[first:]]
                names = [each.config_name for each in levels if isinstance(each, type(desired))]
                document_name = next(filter(None, reversed(names)), "")
                is_policy = isinstance(last.level, policy_pb2.PolicySpec)
                desired.config_name = last.level.version if is_policy else document_name  # type: ignore[union-attr]
                desired.config_hash = configuration_hash(desired.configuration)
    decided_by = {str(declared): each[-1].source for declared, each in steps.items()}
    return EffectiveState(
        desired, decided_by, tuple(policies), held_back, steps, document_name, named_by
    )


def _decide_removal(steps: _Steps, updater: GovernedField, policies: Sequence[PolicyAt]) -> None:
    """Drops the other fields of a removed component. If its software is enforced, only that policy can remove it."""
    software = {updater, updater._replace(name=VERSION_FIELD)}
    if naming := [e.name for e in _enforced(policies) if software & set(declared_in(e.spec))]:
        steps[updater] = [
            each
            for each in steps[updater]
            if each.value not in REMOVALS or each.source == naming[-1]
        ]
    if not steps[updater]:
        del steps[updater]
    elif steps[updater][-1].value in REMOVALS:
        for name in (VERSION_FIELD, CONFIGURATION_FIELD):
            steps.pop(updater._replace(name=name), None)


def _fill(document: Struct, steps: Sequence[Step]) -> None:
    document.SetInParent()
    for step in steps:
        if step.merges:
            merge(document, step.value)
        else:
            document.CopyFrom(step.value)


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


_VERSION, _CONFIGURATION, _CONSTRAINTS = map(GovernedField, GOVERNED_FIELDS[:3])
