"""Admission checks that protect the policies of ancestor domains. They raise `AccessDenied`.

They maintain two invariants:

- Only an operator of an enforced policy's domain can exempt a node from that policy.
- Only a viewer of a tag-selected policy's domain can make it apply to a node, because the node reveals the policy's
  contents. This does not apply if the policy already covers another node in the same domain.

For example, suppose that `global` enforces version 2.0 on nodes tagged `radio`. A zone operator can neither remove the
tag from a node, nor override the version, nor register different content as version 2.0.

Every controller replicates its ancestors' policies and role bindings, so the checks also work while disconnected. They
evaluate the nodes in the request and representative samples of the rest. This design is specific to Souverix.
"""

import secrets
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from controller.auth.roles import Role
from controller.fleet.desired.effective import (
    PolicyAtRevision,
    effective_state,
    get_declared_versions,
    get_policies_on_path,
    select_node_policies,
)
from controller.fleet.desired.software import stable_policies_on_path, written_policies_on_path
from controller.fleet.desired.sources import find_winning_contributions
from controller.fleet.domain_rules import path_to
from controller.fleet.enrollment.hardware import build_entry_node_spec
from controller.fleet.state_view import StateView
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.release_index import matches_version
from controller.fleet.twin.domain import get_live_subtree
from controller.readmodel.node_samples import sample_policy_nodes
from controller.rpc.admission.change import RecordChange
from federation.events.aspects import NODE_SPEC
from federation.events.identifiers import Key
from federation.state.scan import StateScan
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2, endorsement_pb2, node_pb2

#: A node's (domain, subject).
_NodeRef = tuple[str, str]

#: A function that selects one revision of each policy on a domain's path.
_RevisionSelector = Callable[[StateView, str], list[PolicyAtRevision]]


class _GovernedNode(NamedTuple):
    """An enforced policy that the caller may not override, and the domain of a node that it applies to."""

    policy: PolicyAtRevision
    domain: str

    def versions(self) -> Iterator[tuple[str, str]]:
        """Yields (version, component) for every version that the policy specifies."""
        for declared, version in get_declared_versions(self.policy.spec).items():
            yield version, declared.component


def check_node_spec(change: RecordChange[node_pb2.NodeSpec]) -> None:
    """Checks node creation, deletion and tag changes, because tags select policies."""
    old, new, domain = change.old, change.new, change.key.domain
    if old is None:
        _check_node(change, None, domain)
    elif new is None:
        _check_node(change, domain, None)
    elif old.tags != new.tags:
        _check_node(change, domain, domain)


def check_join_token(change: RecordChange[records_pb2.JoinTokenRecord]) -> None:
    """Checks that the caller may create the nodes that a new join token would enroll."""
    if change.old is None and change.new_value.spec.HasField("node_spec"):
        _check_future_node(change, change.new_value.spec.node_spec)


def check_endorsement_key(change: RecordChange[endorsement_pb2.EndorsementKeySpec]) -> None:
    """Checks that the caller may create the node that a newly registered TPM would enroll."""
    if change.new is not None and change.new.tags:
        _check_future_node(change, build_entry_node_spec(change.new))


def _check_future_node(change: RecordChange, spec: node_pb2.NodeSpec) -> None:
    """Runs the policy checks on a node that does not exist yet, by temporarily adding its spec to the proposal."""
    # A random ID prevents the caller from preparing a node whose desired state would hide policies from the check.
    key = Key(change.key.domain, f"nodes/{secrets.token_hex(16)}", NODE_SPEC)
    savepoint = change.after.mark()
    try:
        change.context.write(key.domain, key.subject, NODE_SPEC, spec)
        _check_node(change._replace(key=key, old=None, new=spec), None, key.domain)
    finally:
        change.after.revert(savepoint)


def check_desired_state(change: RecordChange[node_pb2.DesiredState]) -> None:
    """Checks a node override that changes the set of components."""
    new, domain = change.new, change.key.domain
    if new is None:
        return
    old = change.old or type(new)()
    if set(old.components) != set(new.components):
        _check_node(change, None if change.former_placement is None else domain, domain)


def check_move(change: RecordChange[records_pb2.Placement]) -> None:
    """Checks a node move, because different policies apply in the target domain."""
    placement = change.former_placement
    if placement is not None and placement.domain != change.new_value.domain:
        _check_node(change, placement.domain, change.new_value.domain)


def check_artifact(change: RecordChange[artifact_pb2.ArtifactSpec]) -> None:
    """Prevents the caller from substituting different content for a version that an ancestor's policy enforces."""
    new, supply_policy = change.new, SupplyPolicyEvaluator(change.before, 0)
    if new is None:
        return
    for node in _find_governed_nodes_in_any_revision(change):
        for version, component in node.versions():
            if matches_version(new, version, component) and new.digest not in supply_policy.digests(
                node.policy.domain, version, component
            ):
                _require_operator(change, node.policy)


def check_supply_policy(change: RecordChange) -> None:
    """Rejects a supply policy or artifact change that would block an enforced version.

    A zone could otherwise keep its nodes on an older version.
    """
    before, after = SupplyPolicyEvaluator(change.before, 0), SupplyPolicyEvaluator(change.after, 0)
    for node in _find_governed_nodes_in_any_revision(change):
        for version in node.versions():
            if before.admits(node.domain, *version) and not after.admits(node.domain, *version):
                _require_operator(change, node.policy)


def _check_node(change: RecordChange, old_domain: str | None, new_domain: str | None) -> None:
    """Checks that the caller is allowed to change which policies apply to a node.

    `old_domain` is None if the node is being created, and `new_domain` is None if it is being deleted.
    """
    if not any(_has_policy_caller_cannot_edit(change, domain) for domain in (old_domain, new_domain) if domain):
        return
    subject = change.key.subject
    current_policies = (
        select_node_policies(change.before, old_domain, subject, _policies_on_path(change, old_domain))
        if old_domain
        else []
    )
    if new_domain is None:
        # Deleting and recreating a node cannot evade a policy without tags, so only tagged policies are checked.
        for policy in current_policies:
            if policy.spec.enforced and policy.spec.tags:
                _require_operator(change, policy)
        return
    # The node may receive any of these revisions, and their selectors can differ.
    for select_revisions in (*_EFFECTIVE_REVISIONS, written_policies_on_path):
        old_policies = (
            select_node_policies(
                change.before, old_domain, subject, _policies_on_path(change, old_domain, select_revisions)
            )
            if old_domain
            else []
        )
        path_policies = _policies_on_path(change, new_domain, select_revisions)
        for policy in select_node_policies(change.after, new_domain, subject, path_policies):
            if policy.spec.tags and all(policy.name != previous.name for previous in old_policies):
                _check_policy_visible(change, policy, new_domain, path_policies)
    protected_policies = {
        policy.name: policy for policy in current_policies if _is_protected_from_caller(change, policy)
    }
    if old_domain and protected_policies:
        for select_revisions in _EFFECTIVE_REVISIONS:
            old_effects = _get_policy_effects(change, change.before, old_domain, select_revisions)
            lost_effects = old_effects - _get_policy_effects(change, change.after, new_domain, select_revisions)
            for name in sorted(protected_policies.keys() & {name for name, _ in lost_effects}):
                _require_operator(change, protected_policies[name])


def _get_policy_effects(
    change: RecordChange, state_view: StateView, domain: str, select_revisions: _RevisionSelector
) -> set[tuple[str, str]]:
    """Returns the effects of policies on the node, as pairs of a policy name and a description."""
    subject = change.key.subject
    effective = effective_state(state_view, domain, subject, _policies_on_path(change, domain, select_revisions))
    effects = {(policy.name, "applies") for policy in effective.policies}
    supply_policy, versions = SupplyPolicyEvaluator(state_view, 0), get_declared_versions(effective.desired)
    for field, values in effective.contributions.items():
        if not supply_policy.admits(domain, versions.get(field, ""), field.component):
            continue  # The guard withholds the version, so the policy does not have this effect.
        winning_values = [
            *find_winning_contributions(values).items(),
            *(((), contribution) for contribution in values[-1:] if not contribution.is_patch),
        ]
        effects |= {(value.source, f"{field} {keys}") for keys, value in winning_values}
    return effects


def _check_policy_visible(
    change: RecordChange, policy: PolicyAtRevision, domain: str, path_policies: list[PolicyAtRevision]
) -> None:
    """Requires the viewer role for a newly applied policy, unless it already applies to a node in `domain`."""

    def applies_already() -> bool:
        state_view = StateScan(change.after.state)
        return any(
            policy in select_node_policies(state_view, *node, path_policies)
            for node in sample_policy_nodes(policy, {domain}, change.after.state, change.nodes)
        )

    if not change.has_role(Role.VIEWER, policy.domain) and not change.memoize(
        (applies_already.__name__, policy.name, policy.revision, domain), applies_already
    ):
        _require_viewer(change, policy)


def _find_governed_nodes_in_any_revision(change: RecordChange) -> Iterator[_GovernedNode]:
    """Like `_find_governed_nodes`, but includes older revisions that nodes keep during a rollout or after an abort."""
    return (
        node for select_revisions in _EFFECTIVE_REVISIONS for node in _find_governed_nodes(change, select_revisions)
    )


def _find_governed_nodes(change: RecordChange, select_revisions: _RevisionSelector) -> Iterator[_GovernedNode]:
    """Yields the enforced policies that the caller may not override, on representative nodes of the subtree."""
    protected_names = {policy.name for policy in _protected_policies(change)}
    nodes = (
        node
        for candidate in _policies_on_path(change, change.key.domain, select_revisions)
        if candidate.name in protected_names
        for node in _sample_subtree_nodes(change, candidate)
    )
    state_view = StateScan(change.after.state)
    for domain, subject in nodes:
        for policy in select_node_policies(
            state_view, domain, subject, _policies_on_path(change, domain, select_revisions)
        ):
            if policy.name in protected_names:
                yield _GovernedNode(policy, domain)


def _sample_subtree_nodes(change: RecordChange, policy: PolicyAtRevision) -> Iterator[_NodeRef]:
    state = change.after.state
    return sample_policy_nodes(policy, set(get_live_subtree(state, change.key.domain)), state, change.nodes)


def _has_policy_caller_cannot_edit(change: RecordChange, domain: str) -> bool:
    """Returns whether `domain` is subject to a policy from a domain in which the caller is not an operator."""
    return change.authorizer.enforced and change.memoize(
        (_has_policy_caller_cannot_edit, domain),
        lambda: (
            # Roles are inherited, so an operator of the topmost domain can edit every policy on the path.
            not change.has_role(Role.OPERATOR, path_to(change.before, domain)[0])
            and not all(
                change.has_role(Role.OPERATOR, policy.domain)
                for select_revisions in _EFFECTIVE_REVISIONS
                for policy in _policies_on_path(change, domain, select_revisions)
            )
        ),
    )


#: Selectors for the revisions that nodes have, or can receive without further approval.
_EFFECTIVE_REVISIONS: Final[tuple[_RevisionSelector, ...]] = (get_policies_on_path, stable_policies_on_path)


def _policies_on_path(
    change: RecordChange, domain: str, select_revisions: _RevisionSelector = get_policies_on_path
) -> list[PolicyAtRevision]:
    return change.memoize((select_revisions, domain), lambda: select_revisions(change.before, domain))


def _protected_policies(change: RecordChange) -> list[PolicyAtRevision]:
    """Returns the enforced policies on the changed domain's path that the caller may not override."""
    domain = change.key.domain
    path_policies = _policies_on_path(change, domain) if _has_policy_caller_cannot_edit(change, domain) else []
    return [policy for policy in path_policies if _is_protected_from_caller(change, policy)]


def _is_protected_from_caller(change: RecordChange, policy: PolicyAtRevision) -> bool:
    """Returns whether a policy is enforced and the caller may not override it."""
    return policy.spec.enforced and not change.has_role(Role.OPERATOR, policy.domain)


def _require_operator(change: RecordChange, policy: PolicyAtRevision) -> None:
    change.require_role(Role.OPERATOR, policy.domain, f"exempting a node from the enforced policy {policy.name}")


def _require_viewer(change: RecordChange, policy: PolicyAtRevision) -> None:
    action = f"applying a policy from {policy.domain} that does not yet apply to any node in this domain"
    change.require_role(Role.VIEWER, policy.domain, action)
