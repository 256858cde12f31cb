"""Keeps nodes under the policies of the domains above them: checks of `rules.py`. Each raises `AccessDenied`.

- To take a node out of an enforced policy, the caller must be an operator of the policy's domain.
- To bring a node under a policy with tags, the caller must be a viewer of the policy's domain, since the node shows the
  policy. This is not needed if the policy already applies to a node of the same domain.

The policies and bindings of all domains above reach every controller, so the checks need no link. They read the nodes
that a request names, and samples of the others.
"""

from __future__ import annotations

import copy
import secrets
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.auth.roles import Role
from controller.fleet.enrollment.hardware import node_spec_of
from controller.fleet.facts import Facts
from controller.fleet.layers.attempts import attempts_in
from controller.fleet.rollout.demands import declaration_of
from controller.fleet.rollout.edits import why_waiting
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.release_index import covers
from controller.fleet.twin.documents import merge
from controller.fleet.twin.domain import live_subtree, nodes_in
from controller.fleet.twin.drift_waivers import CONFIGURATION_FIELD, VERSION_FIELD
from controller.fleet.twin.effective import (
    PolicyAt,
    component_type_of,
    declared_in,
    effective_state,
    named_policy,
    policies_along,
    policies_of_node,
    versions_in,
)
from controller.fleet.twin.sources import deciding
from controller.readmodel.node_samples import samples_for
from controller.rpc.facts.change import FactChange
from federation.events.aspects import NODE_SPEC
from federation.events.identifiers import Key
from federation.state.scan import Scan
from souverix.internal.v1 import facts_pb2
from souverix.settings.applications import REMOVALS
from souverix.v1 import (
    artifact_pb2,
    command_pb2,
    endorsement_pb2,
    node_pb2,
    policy_pb2,
    rollout_pb2,
)

#: A node: its domain and its subject.
_Node = tuple[str, str]

#: The fields of a node's own component, which a declaration under the name of this component replaces.
_OWN_FIELDS = frozenset({VERSION_FIELD, CONFIGURATION_FIELD})


class _Governed(NamedTuple):
    """A node under a policy that is enforced against the caller."""

    policy: PolicyAt
    domain: str
    own_component: str

    def versions(self) -> Iterator[tuple[str, str]]:
        """Yields the versions that the policy gives the node, each with its component."""
        for declared, version in versions_in(self.policy.spec).items():
            yield version, declared.component or self.own_component


def check_node_spec(change: FactChange[node_pb2.NodeSpec]) -> None:
    """Tags select policies, and the component type selects the content of a version."""
    old, new, domain = change.old, change.new, change.key.domain
    if old is None:
        _check_node(change, None, domain)
    elif new is None:
        _check_node(change, domain, None)
    elif (old.tags, old.component_type) != (new.tags, new.component_type):
        _check_node(change, domain, domain)


def check_join_token(change: FactChange[facts_pb2.JoinTokenRecord]) -> None:
    """Creating a token requires the same permissions as creating its nodes. Revoking a token does not."""
    if change.old is None and change.written.spec.HasField("node_spec"):
        _check_future_node(change, change.written.spec.node_spec)


def check_endorsement_key(change: FactChange[endorsement_pb2.EndorsementKeySpec]) -> None:
    """Listing a TPM requires the same permissions as creating its node."""
    if change.new is not None and change.new.tags:
        _check_future_node(change, node_spec_of(change.new))


def _check_future_node(change: FactChange, spec: node_pb2.NodeSpec) -> None:
    """Checks the spec of a node that an enrollment will create, by drafting the spec and reverting the draft."""
    # The id is random so that the caller cannot prepare a node whose desired state would hide policies from the check.
    key = Key(change.key.domain, f"nodes/{secrets.token_hex(16)}", NODE_SPEC)
    mark = change.after.mark()
    try:
        change.context.write(key.domain, key.subject, NODE_SPEC, spec)
        _check_node(change._replace(key=key, old=None, new=spec), None, key.domain)
    finally:
        change.after.revert(mark)


def check_desired_state(change: FactChange[node_pb2.DesiredState]) -> None:
    """A desired state can name a policy, or the node's own component."""
    new, domain = change.new, change.key.domain
    if new is None or not _has_foreign_policy(change, domain):
        return
    old = change.old or type(new)()
    # The same policy as before can beat a layer that names another one.
    before, after = (
        named_policy(facts, *change.key[:2]) for facts in (change.before, change.after)
    )
    if (old.policy, before, set(old.components)) != (new.policy, after, set(new.components)):
        _check_node(change, None if change.former_home is None else domain, domain)


def check_move(change: FactChange[facts_pb2.Placement]) -> None:
    """Other domains have other policies."""
    home = change.former_home
    if home is not None and home.domain != change.written.domain:
        _check_node(change, home.domain, change.written.domain)


def check_command(change: FactChange[facts_pb2.CommandFact]) -> None:
    """A command must not give a node another version or configuration than an enforced policy does."""
    if change.written.action.HasField("apply_config"):
        nodes = [(change.key.domain, f"nodes/{node}") for node in change.written.nodes]
        _check_apply(change, change.written.action.apply_config, nodes)


def check_artifact(change: FactChange[artifact_pb2.ArtifactSpec]) -> None:
    """An artifact is the content of a version. For an enforced one, it may only be a copy of what the policy's domain
    has.
    """
    new, supply_policy = change.new, AdmissionPolicy(change.before, 0)
    if new is None:
        return
    for node in _governed(change):
        for version, component in node.versions():
            if covers(new, version, component) and new.digest not in supply_policy.digests(
                node.policy.domain, version, component
            ):
                _require_operator(change, node.policy)


def check_supply_policy(change: FactChange) -> None:
    """A supply policy or an artifact must not hold an enforced version back: a weaker one would take its place."""
    before, after = AdmissionPolicy(change.before, 0), AdmissionPolicy(change.after, 0)
    for node in _governed(change):
        for version in node.versions():
            if before.admits(node.domain, *version) and not after.admits(node.domain, *version):
                _require_operator(change, node.policy)


def check_policy(change: FactChange[policy_pb2.PolicySpec]) -> None:
    """A policy can name the own component of nodes, or take the place of one above that nodes name."""
    old, new = change.old, change.new
    if new is not None:
        _check_components(change, set(new.components) - set(old.components if old else ()))
    policy_id = change.key.subject.partition("/")[2]
    for policy in _policies_along(change, change.key.domain):
        if policy.policy != policy_id or not policy.spec.tags:
            continue
        if old is None and _is_guarded(change, policy) and _is_named_below(change, policy):
            _require_operator(change, policy)
        is_hidden = not change.has_role(Role.VIEWER, policy.domain)
        if new is None and is_hidden and _is_named_below(change, policy):
            _require_viewer(change, policy)


def check_rollout(change: FactChange[rollout_pb2.RolloutSpec]) -> None:
    """A rollout is checked for all nodes of its domain and below, since its filters can match others later."""
    if change.new is None:
        return
    new, old = change.new, change.old or type(change.new)()
    if new.action != old.action and new.action.HasField("apply_config"):
        _check_apply(change, new.action.apply_config)
    _check_components(change, set(new.target.components) - set(old.target.components))
    if new.undoes not in ("", old.undoes):
        _check_undoing(change, new.undoes)
    if not (new.target.policy or old.target.policy):
        return
    # Each new target beats what was declared since the last one, and ends the layers of that one.
    declared = declaration_of(change.before, *change.key[:2])
    if new.target == old.target and not why_waiting(change.before, declared):
        return
    for policy in (each for each in _policies_along(change, change.key.domain) if each.spec.tags):
        if policy.policy == new.target.policy:
            _check_entry(change, policy, change.key.domain)
        elif (
            (new.target.policy or policy.policy == old.target.policy)
            and _is_guarded(change, policy)
            and _is_named_below(change, policy)
        ):
            _require_operator(change, policy)


def _check_undoing(change: FactChange, rollout: str) -> None:
    """Undoing a rollout gives nodes their earlier desired state, which may name another policy."""
    guarded = {
        each.policy: each
        for each in _guarded(change)
        if each.spec.tags and _is_named_below(change, each)
    }
    facts = Scan(change.after.state)
    for domain, subject in _nodes_below(change) if guarded else ():
        named = named_policy(facts, domain, subject)
        for attempt in attempts_in(facts, domain, subject).attempts if named in guarded else ():
            before = attempt.before
            if attempt.rollout == rollout and (
                before.clears_policy or before.state.policy not in ("", named)
            ):
                _require_operator(change, guarded[named])


def _check_node(change: FactChange, source: str | None, target: str | None) -> None:
    """`source` and `target` are the node's domain before and after the change. None: it does not exist."""
    if not any(_has_foreign_policy(change, domain) for domain in (source, target) if domain):
        return
    subject = change.key.subject
    current = (
        policies_of_node(change.before, source, subject, _policies_along(change, source))
        if source
        else []
    )
    if target is None:
        # A policy without tags applies as well to a node that is created in the place of this one.
        for policy in current:
            if policy.spec.enforced and policy.spec.tags:
                _require_operator(change, policy)
        return
    applying = policies_of_node(change.after, target, subject, _policies_along(change, target))
    for policy in applying:
        if policy.spec.tags and all(policy.name != each.name for each in current):
            _check_entry(change, policy, target)
    guarded = {
        policy.name: policy for policy in (*current, *applying) if _is_guarded(change, policy)
    }
    if not guarded:
        return
    new_effects, displaced = _effects(change, change.after, target)
    old_effects, was_displaced = (
        _effects(change, change.before, source) if source else (set(), set())
    )
    for name in sorted(
        {name for name, _ in old_effects - new_effects} | (displaced - was_displaced)
    ):
        if name in guarded:
            _require_operator(change, guarded[name])


def _effects(
    change: FactChange, facts: Facts, domain: str
) -> tuple[set[tuple[str, str]], set[str]]:
    """Returns the effects of policies on the node, as (policy name, effect), and the names of displaced policies.

    A policy is displaced if its fields have no effect, because the node's own component is also declared by name.
    """
    effective = effective_state(facts, domain, change.key.subject, _policies_along(change, domain))
    own_component = component_type_of(facts, domain, change.key.subject)
    effects = {(policy.name, "applies") for policy in effective.policies}
    of_own_fields = set()
    for field, steps in effective.steps.items():
        component = field.component or (own_component if field.name in _OWN_FIELDS else "")
        decided = [*deciding(steps).items(), *(((), e) for e in steps[-1:] if not e.merges)]
        effects |= {(step.source, f"{field.name} {keys} of {component}") for keys, step in decided}
        if str(field) in _OWN_FIELDS:
            of_own_fields |= {step.source for _, step in decided}
    return effects, of_own_fields if own_component in effective.desired.components else set()


def _check_entry(change: FactChange, policy: PolicyAt, domain: str) -> None:
    """Checks that the caller may read a policy, or can read it already from a node of the domain."""

    def applies_already() -> bool:
        facts = Scan(change.after.state)
        return any(
            policy in policies_of_node(facts, *node, _policies_along(change, domain))
            for node in samples_for(policy, {domain}, change.after.state, change.nodes)
        )

    if not change.has_role(Role.VIEWER, policy.domain) and not change.once(
        (applies_already.__name__, policy.name, domain), applies_already
    ):
        _require_viewer(change, policy)


def _check_components(change: FactChange, named: set[str]) -> None:
    """Checks a declaration, for all nodes below, of components that may be their own."""
    for policy, _, own_component in _governed(change) if named else ():
        if own_component in named and any(
            str(each) in _OWN_FIELDS for each in declared_in(policy.spec)
        ):
            _require_operator(change, policy)


def _check_apply(
    change: FactChange, apply: command_pb2.ApplyConfig, nodes: Iterable[_Node] | None = None
) -> None:
    """Checks a command for some nodes, or for all nodes below."""
    for policy, _, own_component in _governed(change, nodes):
        if _contradicts(apply, policy, own_component):
            _require_operator(change, policy)


def _governed(change: FactChange, nodes: Iterable[_Node] | None = None) -> Iterator[_Governed]:
    """Yields the policies that are enforced against the caller: for some nodes, or for samples of all nodes below."""
    guarded = {policy.name: policy for policy in _guarded(change)}
    if nodes is None:
        nodes = (node for policy in guarded.values() for node in _samples_below(change, policy))
    facts = Scan(change.after.state)
    for domain, subject in nodes if guarded else ():
        for policy in policies_of_node(facts, domain, subject, _policies_along(change, domain)):
            if policy.name in guarded:
                yield _Governed(policy, domain, component_type_of(facts, domain, subject))


def _contradicts(apply: command_pb2.ApplyConfig, policy: PolicyAt, own_component: str) -> bool:
    """Tells whether a command sets a version, its content, a configuration or an updater against a policy."""
    for name in set(apply.components) & set(policy.spec.components):
        sent, enforced = apply.components[name].updater, policy.spec.components[name].updater
        if sent not in ("", enforced) and (enforced or sent in REMOVALS):
            return True
    parts: list[tuple[str, Any]] = [(own_component, apply), *apply.components.items()]
    for declared in declared_in(policy.spec):
        wanted = declared.holder_in(policy.spec)
        for part in (
            part for component, part in parts if component == (declared.component or own_component)
        ):
            is_other = part.payload_digest or part.target_version not in ("", wanted.target_version)
            if declared.name == VERSION_FIELD and is_other:
                return True
            has_document = declared.name == CONFIGURATION_FIELD and part.HasField("document")
            if has_document and part.document != _enforced_on(
                part.document, wanted.configuration, policy
            ):
                return True
    return False


def _enforced_on(document: Struct, configuration: Struct, policy: PolicyAt) -> Struct:
    """Returns what one of a policy's configurations makes of a document."""
    if policy.spec.configuration_mode != node_pb2.CONFIGURATION_MODE_MERGE:
        return configuration
    merged = copy.deepcopy(document)
    merge(merged, configuration)
    return merged


def _is_named_below(change: FactChange, policy: PolicyAt) -> bool:
    """Tells whether a node in the domain of the change, or below, names a policy's id, itself or by a layer."""
    facts = Scan(change.after.state)
    return any(
        named_policy(facts, *node) == policy.policy for node in _samples_below(change, policy)
    )


def _samples_below(change: FactChange, policy: PolicyAt) -> Iterator[_Node]:
    state = change.after.state
    return samples_for(policy, set(live_subtree(state, change.key.domain)), state, change.nodes)


def _nodes_below(change: FactChange) -> Iterator[_Node]:
    state = change.after.state
    for domain in live_subtree(state, change.key.domain):
        yield from ((domain, at.subject) for at in nodes_in(state, domain))


def _has_foreign_policy(change: FactChange, domain: str) -> bool:
    """Tells whether a domain's path has a policy in a domain where the caller is not an operator."""
    return change.authorizer.enforced and change.once(
        (_has_foreign_policy, domain),
        lambda: (
            not all(
                change.has_role(Role.OPERATOR, each.domain)
                for each in _policies_along(change, domain)
            )
        ),
    )


def _policies_along(change: FactChange, domain: str) -> list[PolicyAt]:
    return change.once((policies_along, domain), lambda: policies_along(change.before, domain))


def _guarded(change: FactChange) -> list[PolicyAt]:
    """Returns the policies above the change that are enforced against the caller."""
    domain = change.key.domain
    along = _policies_along(change, domain) if _has_foreign_policy(change, domain) else []
    return [each for each in along if _is_guarded(change, each)]


def _is_guarded(change: FactChange, policy: PolicyAt) -> bool:
    """Tells whether a policy is enforced against the caller."""
    return policy.spec.enforced and not change.has_role(Role.OPERATOR, policy.domain)


def _require_operator(change: FactChange, policy: PolicyAt) -> None:
    change.require(Role.OPERATOR, policy.domain, f"taking a node out of the enforced {policy.name}")


def _require_viewer(change: FactChange, policy: PolicyAt) -> None:
    action = f"bringing a node under a policy of {policy.domain} that applies to no node of its domain yet"
    change.require(Role.VIEWER, policy.domain, action)
