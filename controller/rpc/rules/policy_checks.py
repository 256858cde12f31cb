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
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.auth.roles import Role
from controller.fleet.desired.effective import (
    PolicyAtRevision,
    effective_state,
    get_declared_versions,
    node_declaration,
    policies_at_revisions,
    policies_on_path,
    referenced_policy_id,
    select_node_policies,
)
from controller.fleet.desired.software import stable_policies_on_path, written_policies_on_path
from controller.fleet.desired.sources import winning_contributions
from controller.fleet.documents import merge
from controller.fleet.domain_rules import path_to
from controller.fleet.enrollment.hardware import entry_node_spec
from controller.fleet.facts import Facts
from controller.fleet.revisions.history import histories_in, history_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.release_index import matches_version
from controller.fleet.twin.domain import live_subtree
from controller.readmodel.node_samples import sample_policy_nodes
from controller.rpc.rules.change import FactChange
from federation.events.aspects import NODE_SPEC
from federation.events.identifiers import Key
from federation.state.scan import StateScan
from souverix.internal.v1 import facts_pb2
from souverix.settings.applications import REMOVALS
from souverix.v1 import (
    artifact_pb2,
    command_pb2,
    endorsement_pb2,
    job_pb2,
    node_pb2,
    policy_pb2,
)

#: A node: its domain and its subject.
_Node = tuple[str, str]

#: Returns one revision of each policy on a domain's path.
_Reader = Callable[[Facts, str], list[PolicyAtRevision]]


class _Governed(NamedTuple):
    """A node under a policy that is enforced against the caller."""

    policy: PolicyAtRevision
    domain: str

    def versions(self) -> Iterator[tuple[str, str]]:
        """Yields the versions that the policy gives the node, each with its component."""
        for declared, version in get_declared_versions(self.policy.spec).items():
            yield version, declared.component


def check_node_spec(change: FactChange[node_pb2.NodeSpec]) -> None:
    """Tags select policies."""
    old, new, domain = change.old, change.new, change.key.domain
    if old is None:
        _check_node(change, None, domain)
    elif new is None:
        _check_node(change, domain, None)
    elif old.tags != new.tags:
        _check_node(change, domain, domain)


def check_join_token(change: FactChange[facts_pb2.JoinTokenRecord]) -> None:
    """Creating a token requires the same permissions as creating its nodes. Revoking a token does not."""
    if change.old is None and change.written.spec.HasField("node_spec"):
        _check_future_node(change, change.written.spec.node_spec)


def check_endorsement_key(change: FactChange[endorsement_pb2.EndorsementKeySpec]) -> None:
    """Listing a TPM requires the same permissions as creating its node."""
    if change.new is not None and change.new.tags:
        _check_future_node(change, entry_node_spec(change.new))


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
    """An override can name a policy, or remove a component."""
    new, domain = change.new, change.key.domain
    if new is None:
        return
    old = change.old or type(new)()
    if (old.policy, set(old.components)) != (new.policy, set(new.components)):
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
    for node in _governed_in_any_revision(change):
        for version, component in node.versions():
            if matches_version(new, version, component) and new.digest not in supply_policy.digests(
                node.policy.domain, version, component
            ):
                _require_operator(change, node.policy)


def check_supply_policy(change: FactChange) -> None:
    """A supply policy or an artifact must not hold an enforced version back: a weaker one would take its place."""
    before, after = AdmissionPolicy(change.before, 0), AdmissionPolicy(change.after, 0)
    for node in _governed_in_any_revision(change):
        for version in node.versions():
            if before.admits(node.domain, *version) and not after.admits(node.domain, *version):
                _require_operator(change, node.policy)


def check_policy(change: FactChange[policy_pb2.PolicySpec]) -> None:
    """A policy can take the place of an upstream policy that nodes name."""
    old, new = change.old, change.new
    policy_id = change.key.subject.partition("/")[2]
    for policy in _policies_along(change, change.key.domain):
        if policy.policy != policy_id or not policy.spec.tags:
            continue
        if old is None and _is_guarded(change, policy) and _is_named_below(change, policy):
            _require_operator(change, policy)
        is_hidden = not change.has_role(Role.VIEWER, policy.domain)
        if new is None and is_hidden and _is_named_below(change, policy):
            _require_viewer(change, policy)


def check_job(change: FactChange[job_pb2.JobSpec]) -> None:
    """A job is checked for all nodes of its subtree, because its filter can match others later."""
    if change.new is not None and change.new.action.HasField("apply_config"):
        _check_apply(change, change.new.action.apply_config)


def _check_node(change: FactChange, source: str | None, target: str | None) -> None:
    """`source` and `target` are the node's domain before and after the change. None: it does not exist."""
    if not any(_has_foreign_policy(change, domain) for domain in (source, target) if domain):
        return
    subject = change.key.subject
    current = (
        select_node_policies(change.before, source, subject, _policies_along(change, source))
        if source
        else []
    )
    if target is None:
        # A policy without tags applies as well to a node that is created in the place of this one.
        for policy in current:
            if policy.spec.enforced and policy.spec.tags:
                _require_operator(change, policy)
        return
    # The node can get any of these revisions, and their selectors can differ.
    for read in (*_IN_EFFECT, written_policies_on_path):
        before = (
            select_node_policies(
                change.before, source, subject, _policies_along(change, source, read)
            )
            if source
            else []
        )
        along = _policies_along(change, target, read)
        for policy in select_node_policies(change.after, target, subject, along):
            if policy.spec.tags and all(policy.name != each.name for each in before):
                _check_entry(change, policy, target, along)
    guarded = {policy.name: policy for policy in current if _is_guarded(change, policy)}
    if source and guarded:
        for read in _IN_EFFECT:
            had = _effects(change, change.before, source, read)
            lost = had - _effects(change, change.after, target, read)
            for name in sorted(guarded.keys() & {name for name, _ in lost}):
                _require_operator(change, guarded[name])


def _effects(change: FactChange, facts: Facts, domain: str, read: _Reader) -> set[tuple[str, str]]:
    """Returns the effects of policies on the node, as pairs of a policy name and a description."""
    subject = change.key.subject
    effective = effective_state(facts, domain, subject, _policies_along(change, domain, read))
    node, effects = node_declaration(facts, domain, subject), set()
    for policy in effective.policies:
        effects.add((policy.name, "applies"))
        if node.matches(policy.spec) or not _has_namesake(facts, policy, domain):
            effects.add((policy.name, "cannot be replaced"))
    for field, values in effective.contributions.items():
        decided = [
            *winning_contributions(values).items(),
            *(((), e) for e in values[-1:] if not e.merges),
        ]
        effects |= {(value.source, f"{field} {keys}") for keys, value in decided}
    return effects


def _has_namesake(facts: Facts, policy: PolicyAtRevision, domain: str) -> bool:
    """Returns whether a policy with the same ID was ever written further down the path to `domain`.

    An approval or a rollback can put that policy into effect without passing these checks. It then replaces `policy`
    for the nodes that name the ID.
    """
    path = path_to(facts, domain)
    downstream = path[path.index(policy.domain) + 1 :]
    return any(history_of(facts, each, policy.policy).revisions for each in downstream)


def _check_entry(
    change: FactChange, policy: PolicyAtRevision, domain: str, along: list[PolicyAtRevision]
) -> None:
    """Checks that the caller may read a policy, or can read it already from a node of the domain."""

    def applies_already() -> bool:
        facts = StateScan(change.after.state)
        return any(
            policy in select_node_policies(facts, *node, along)
            for node in sample_policy_nodes(policy, {domain}, change.after.state, change.nodes)
        )

    if not change.has_role(Role.VIEWER, policy.domain) and not change.once(
        (applies_already.__name__, policy.name, policy.revision, domain), applies_already
    ):
        _require_viewer(change, policy)


def _check_apply(
    change: FactChange, apply: command_pb2.ApplyConfig, nodes: Iterable[_Node] | None = None
) -> None:
    """Checks a command for some nodes, or for all nodes below."""
    for policy, _ in _governed(change, _current_at_owners, nodes):
        if _contradicts(apply, policy):
            _require_operator(change, policy)


def _governed_in_any_revision(change: FactChange) -> Iterator[_Governed]:
    """Like `_governed`, but includes the earlier revisions that nodes hold during a rollout or after an abort."""
    return (node for read in _IN_EFFECT for node in _governed(change, read))


def _governed(
    change: FactChange, read: _Reader, nodes: Iterable[_Node] | None = None
) -> Iterator[_Governed]:
    """Yields the policies that are enforced against the caller: for some nodes, or for samples of all nodes below."""
    guarded = {policy.name for policy in _guarded(change)}
    if nodes is None:
        along = _policies_along(change, change.key.domain, read)
        nodes = (
            node for each in along if each.name in guarded for node in _samples_below(change, each)
        )
    facts = StateScan(change.after.state)
    for domain, subject in nodes if guarded else ():
        for policy in select_node_policies(
            facts, domain, subject, _policies_along(change, domain, read)
        ):
            if policy.name in guarded:
                yield _Governed(policy, domain)


def _contradicts(apply: command_pb2.ApplyConfig, policy: PolicyAtRevision) -> bool:
    """Returns whether a command sets another version, payload, configuration or updater than a policy does."""
    for name in set(apply.components) & set(policy.spec.components):
        sent, enforced = apply.components[name], policy.spec.components[name]
        if sent.updater not in ("", enforced.updater) and (
            enforced.updater or sent.updater in REMOVALS
        ):
            return True
        if enforced.target_version and (
            sent.payload_digest or sent.target_version not in ("", enforced.target_version)
        ):
            return True
        has_documents = enforced.HasField("configuration") and sent.HasField("document")
        if has_documents and sent.document != _enforced_on(
            sent.document, enforced.configuration, policy
        ):
            return True
    return False


def _enforced_on(document: Struct, configuration: Struct, policy: PolicyAtRevision) -> Struct:
    """Returns what one of a policy's configurations makes of a document."""
    if policy.spec.configuration_mode == node_pb2.CONFIGURATION_MODE_REPLACE:
        return configuration
    merged = copy.deepcopy(document)
    merge(merged, configuration)
    return merged


def _is_named_below(change: FactChange, policy: PolicyAtRevision) -> bool:
    """Tells whether a node in the domain of the change, or below, names a policy's id."""
    facts = StateScan(change.after.state)
    return any(
        referenced_policy_id(facts, *node) == policy.policy
        for node in _samples_below(change, policy)
    )


def _samples_below(change: FactChange, policy: PolicyAtRevision) -> Iterator[_Node]:
    state = change.after.state
    return sample_policy_nodes(
        policy, set(live_subtree(state, change.key.domain)), state, change.nodes
    )


def _has_foreign_policy(change: FactChange, domain: str) -> bool:
    """Tells whether a domain's path has a policy in a domain where the caller is not an operator."""
    return change.authorizer.enforced and change.once(
        (_has_foreign_policy, domain),
        lambda: (
            not all(
                change.has_role(Role.OPERATOR, each.domain)
                for read in _IN_EFFECT
                for each in _policies_along(change, domain, read)
            )
        ),
    )


def _current_at_owners(facts: Facts, domain: str) -> list[PolicyAtRevision]:
    """Like `policies_on_path`, but ignores downstream approval requirements, which must not suspend enforcement."""
    histories = (each for owner in path_to(facts, domain) for each in histories_in(facts, owner))
    return policies_at_revisions((each, each.current) for each in histories)


#: The revisions that nodes have, or can get without another approval.
_IN_EFFECT: Final[tuple[_Reader, ...]] = (
    _current_at_owners,
    policies_on_path,
    stable_policies_on_path,
)


def _policies_along(
    change: FactChange,
    domain: str,
    read: _Reader = _current_at_owners,
) -> list[PolicyAtRevision]:
    return change.once((read, domain), lambda: read(change.before, domain))


def _guarded(change: FactChange) -> list[PolicyAtRevision]:
    """Returns the policies above the change that are enforced against the caller."""
    domain = change.key.domain
    along = _policies_along(change, domain) if _has_foreign_policy(change, domain) else []
    return [each for each in along if _is_guarded(change, each)]


def _is_guarded(change: FactChange, policy: PolicyAtRevision) -> bool:
    """Tells whether a policy is enforced against the caller."""
    return policy.spec.enforced and not change.has_role(Role.OPERATOR, policy.domain)


def _require_operator(change: FactChange, policy: PolicyAtRevision) -> None:
    change.require(Role.OPERATOR, policy.domain, f"taking a node out of the enforced {policy.name}")


def _require_viewer(change: FactChange, policy: PolicyAtRevision) -> None:
    action = f"bringing a node under a policy of {policy.domain} that applies to no node of its domain yet"
    change.require(Role.VIEWER, policy.domain, action)
