"""Chooses the `souverixctl` command that deploys a fixed version to affected nodes."""

import functools
import itertools
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from controller.fleet.desired.effective import (
    EffectiveState,
    GovernedField,
    PolicyAtRevision,
    StateDeclaration,
    effective_state,
    get_policies_on_path,
    merge_policies,
)
from controller.fleet.revisions.history import histories_in, read_policy_history
from controller.fleet.state_view import exists
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from federation.state.state import FederationState
from souverix.component_versions import is_downgrade, is_order_ambiguous

#: Maximum length of a zone patch's ID, leaving space for a numeric suffix within 63 characters.
MAX_ID_PREFIX_LENGTH: Final = 56

#: The rollout strategy suggested for a policy that has none. Without a strategy, the fix would reach all nodes
#: simultaneously.
_STRATEGY_ARGS: Final = ("--wave", "10%")

#: Arguments of `souverixctl`.
Command = tuple[str, ...]


class Fix(NamedTuple):
    """A component version that fixes a vulnerability in a domain."""

    domain: str
    component: str
    version: str

    @property
    def option(self) -> Command:
        """The option that declares the version."""
        return "--version", f"{self.component}={self.version}"

    def version_in(self, declaration: StateDeclaration) -> str:
        """Returns the component version in a policy or desired state, or an empty string if none is declared."""
        spec = declaration.components.get(self.component)
        return spec.target_version if spec else ""

    def is_declared_in(self, declaration: StateDeclaration) -> bool:
        """Returns whether a policy or desired state declares this version or a later one."""
        declared_version = self.version_in(declaration)
        return declared_version == self.version or is_downgrade(declared_version, self.version)


class FixCommands:
    """Chooses fix commands to run against the controller of `home_domain`. Caches reads, so create one per pass."""

    def __init__(self, state: FederationState, supply_policy: SupplyPolicyEvaluator, home_domain: str) -> None:
        self._state, self._supply_policy, self._home_domain = state, supply_policy, home_domain
        self._policies_on_path = functools.cache(functools.partial(get_policies_on_path, state))
        self._effective = functools.cache(self._get_effective_state)

    def suggest_command(self, fix: Fix, nodes: Iterable[str]) -> Command:
        """Returns the next command for deploying a fix to `nodes`.

        The command edits a policy or desired state if any node still needs the fixed version declared. Otherwise, it
        applies the desired state or shows the rollout status.
        """
        command: Command = ()
        for node in nodes:
            command = self._choose_node_command(fix, node)
            if command[0] in ("create", "set"):
                break
        return command

    def _get_effective_state(self, domain: str, node: str) -> EffectiveState:
        return effective_state(self._state, domain, f"nodes/{node}", self._policies_on_path(domain))

    def _choose_node_command(self, fix: Fix, node: str) -> Command:
        """Chooses the fix command for one node, based on which declaration determines its version."""
        effective = self._effective(fix.domain, node)
        source = effective.decided_by.get(str(GovernedField("target_version", fix.component)))
        policy = next((candidate for candidate in effective.policies if candidate.name == source), None)
        is_desired = fix.is_declared_in(effective.desired)
        if is_desired and not (policy and policy.spec.HasField("strategy")):
            return "command", "apply-desired", node
        if policy and (is_desired or policy.spec.enforced or self._can_edit(fix, policy)):
            return self._edit_command(fix, policy)
        override_args = ("set", "desired-state", node, *fix.option)
        # A zone-level policy has no effect on a node that overrides the version.
        if source and not policy:
            return override_args
        return self._zone_patch_command(fix, set(policy.spec.tags if policy else ())) or override_args

    def _can_edit(self, fix: Fix, policy: PolicyAtRevision) -> bool:
        """Returns whether the policy is in this controller's subtree, and all of its nodes can get the release."""
        return self._state.authority.is_within(policy.domain, self._home_domain) and bool(
            self._supply_policy.artifact(policy.domain, fix.version, fix.component)
        )

    def _edit_command(self, fix: Fix, policy: PolicyAtRevision) -> Command:
        """Returns the command that adds the fix to a policy, or shows the rollout status if it is already included."""
        name = f"{policy.domain}/{policy.policy}"
        # The latest edit differs from `policy.spec` while it awaits approval.
        latest_spec = read_policy_history(self._state, policy.domain, policy.policy).spec
        if latest_spec is None or fix.is_declared_in(latest_spec):
            return "rollout", "status", name
        strategy = () if latest_spec.HasField("strategy") else _STRATEGY_ARGS
        return "set", "policy", name, *fix.option, *strategy

    def _could_downgrade(self, fix: Fix, tags: set[str]) -> bool:
        """Returns whether a new zone-level policy for `tags` could override a newer version that a node inherits."""
        policies, field = self._policies_on_path(fix.domain), GovernedField("target_version", fix.component)
        for policy in policies:
            can_be_overridden = policy.domain != fix.domain and not policy.spec.enforced
            change = fix.version_in(policy.spec), fix.version
            if can_be_overridden and (is_downgrade(*change) or is_order_ambiguous(*change)):
                node_tags = tags.union(policy.spec.tags)
                matching_policies = [other for other in policies if node_tags.issuperset(other.spec.tags)]
                if merge_policies(matching_policies).decided_by.get(str(field)) == policy.name:
                    return True
        return False

    def _zone_patch_command(self, fix: Fix, tags: set[str]) -> Command | None:
        """Returns the command that creates a zone-level policy for the fix, or shows its rollout if it already exists.

        Returns None if a new policy could downgrade a node.
        """
        priority = 0
        for history in histories_in(self._state, fix.domain):
            if (spec := history.spec) is not None and fix.version_in(spec):
                if fix.is_declared_in(spec) and tags.issuperset(spec.tags):
                    return "rollout", "status", f"{fix.domain}/{history.policy}"
                # The patch must not replace the versions that the domain has chosen for other nodes.
                priority = min(priority, spec.priority - 1)
        if self._could_downgrade(fix, tags):
            return None
        id_prefix = re.sub("[^a-z0-9]+", "-", f"fix-{fix.component}".lower())[:MAX_ID_PREFIX_LENGTH].rstrip("-")
        policy_id, suffixes = id_prefix, itertools.count(2)
        while exists(self._state, fix.domain, f"policies/{policy_id}"):
            policy_id = f"{id_prefix}-{next(suffixes)}"
        options = [word for tag in sorted(tags) for word in ("--node-tag", tag)]
        if priority:
            options += ["--priority", str(priority)]
        return ("create", "policy", f"{fix.domain}/{policy_id}", *fix.option, *options, *_STRATEGY_ARGS)
